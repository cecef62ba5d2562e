//! The script of a pod on a simulated node: its stages and their times, as text for a flag or an annotation.
//!
//! `start=100ms,ready=1s,fail=5s@10%`: running after 100 ms, ready a second later, and one of ten pods fails 5 s after
//! that. [`FullScript`] adds how containers exit: `succeed=2s`, `succeed=never`, `exit=42`.

use mechi_model::kv::Revision;
use mechi_model::limits::SCRIPT_DELAY_MS_MAX;
use std::fmt;
use std::str::FromStr;

/// The annotation of a pod that overrides parts of its node's script.
pub const ANNOTATION: &str = "mechi.dev/script";

/// The time of each stage, in milliseconds after the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Script {
    /// From bound to running.
    pub start_ms: u64,
    /// From running to ready; `None` for never.
    pub ready_ms: Option<u64>,
    /// From terminating to deleted.
    pub stop_ms: u64,
    /// From ready to failed.
    pub fail: Option<Fault>,
    /// From ready to a crash, after which the containers are restarted with an increasing wait.
    pub crash: Option<Fault>,
}

/// A fault that some of the pods have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// How long after the pod became ready.
    pub after_ms: u64,
    /// The percentage of pods that have the fault.
    pub percent: u64,
}

impl Default for Script {
    fn default() -> Self {
        Self { start_ms: 100, ready_ms: Some(100), stop_ms: 100, fail: None, crash: None }
    }
}

/// An invalid script.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no stage of a script: expected start=TIME, ready=TIME, ready=never, stop=TIME, fail=TIME or crash=TIME, \
     the last two with @PERCENT% for some pods only; succeed=TIME, succeed=never, or exit=CODE from 1 to 255"
)]
pub struct Malformed(String);

/// A [`Script`] that also says how containers exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FullScript {
    pub(super) stages: Script,
    pub(super) success: Success,
    /// The exit code of containers that fail or crash.
    pub(super) exit_code: i32,
}

/// When a pod succeeds. This applies only to pods without a fault whose `restartPolicy` is Never or OnFailure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Success {
    /// Soon if a Job or Helm waits for it, and otherwise never.
    IfAwaited,
    /// This many milliseconds after it became ready.
    After(u64),
    Never,
}

impl From<Script> for FullScript {
    fn from(stages: Script) -> Self {
        Self { stages, success: Success::IfAwaited, exit_code: 1 }
    }
}

impl Default for FullScript {
    fn default() -> Self {
        Script::default().into()
    }
}

impl FullScript {
    /// Returns this script with the settings in `text` applied on top.
    ///
    /// # Errors
    ///
    /// The first invalid part.
    pub fn amended(mut self, text: &str) -> Result<Self, Malformed> {
        for part in parts(text) {
            self.set(part).ok_or_else(|| Malformed(part.to_owned()))?;
        }
        Ok(self)
    }

    /// Applies one part, such as `start=1s`; `None` if it is invalid.
    fn set(&mut self, part: &str) -> Option<()> {
        match part.split_once('=')? {
            ("succeed", "never") => self.success = Success::Never,
            ("succeed", time) => self.success = Success::After(parse_ms(time)?),
            ("exit", code) => self.exit_code = code.parse::<u8>().ok().filter(|code| *code != 0)?.into(),
            _ => self.stages.set(part)?,
        }
        Some(())
    }
}

impl FromStr for FullScript {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        Self::default().amended(text)
    }
}

fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

impl Script {
    /// Returns this script with the settings in `text` applied on top.
    ///
    /// # Errors
    ///
    /// The first invalid part.
    pub fn amended(mut self, text: &str) -> Result<Self, Malformed> {
        for part in parts(text) {
            self.set(part).ok_or_else(|| Malformed(part.to_owned()))?;
        }
        Ok(self)
    }

    /// Applies one part, such as `start=1s`; `None` if it is invalid.
    fn set(&mut self, part: &str) -> Option<()> {
        let (name, value) = part.split_once('=')?;
        match name {
            "start" => self.start_ms = parse_ms(value)?,
            "ready" if value == "never" => self.ready_ms = None,
            "ready" => self.ready_ms = Some(parse_ms(value)?),
            "stop" => self.stop_ms = parse_ms(value)?,
            "fail" => self.fail = Some(parse_fault(value)?),
            "crash" => self.crash = Some(parse_fault(value)?),
            _ => return None,
        }
        Some(())
    }
}

impl FromStr for Script {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        Self::default().amended(text)
    }
}

impl Fault {
    /// Whether the pod with this creation revision has the fault. A hash decides, so the answer never changes.
    pub fn affects(self, created: Revision) -> bool {
        let hash = (created as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        hash % 100 < self.percent
    }
}

/// Reads `5s` or `5s@10%`.
fn parse_fault(text: &str) -> Option<Fault> {
    let (delay, share) = text.split_once('@').unwrap_or((text, "100%"));
    let percent = share.strip_suffix('%')?.parse().ok().filter(|percent| *percent <= 100)?;
    Some(Fault { after_ms: parse_ms(delay)?, percent })
}

/// Reads a delay such as `250ms`, `3s` or `1m30s`.
fn parse_ms(text: &str) -> Option<u64> {
    let delay = mechi_text::span::parse(text)?;
    u64::try_from(delay.as_millis()).ok().filter(|ms| *ms <= SCRIPT_DELAY_MS_MAX)
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms@{}%", self.after_ms, self.percent)
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ready = self.ready_ms.map_or_else(|| "never".to_owned(), |ms| format!("{ms}ms"));
        write!(f, "start={}ms,ready={ready},stop={}ms", self.start_ms, self.stop_ms)?;
        for (name, fault) in [("fail", self.fail), ("crash", self.crash)] {
            if let Some(fault) = fault {
                write!(f, ",{name}={fault}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for FullScript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.stages)?;
        match self.success {
            Success::IfAwaited => {}
            Success::After(ms) => write!(f, ",succeed={ms}ms")?,
            Success::Never => write!(f, ",succeed=never")?,
        }
        if self.exit_code != 1 {
            write!(f, ",exit={}", self.exit_code)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_script_survives_formatting_and_refuses_other_exit_codes_than_1_to_255() {
        for text in ["", "succeed=2s,exit=255", "succeed=never,fail=1s@5%"] {
            let script: FullScript = text.parse().expect("a script");
            assert_eq!(script.to_string().parse(), Ok(script));
        }
        for text in ["exit=0", "exit=256", "exit=-1", "exit=", "succeed=soon", "succeed"] {
            assert_eq!(text.parse::<FullScript>(), Err(Malformed(text.to_owned())));
        }
    }

    #[test]
    fn a_script_survives_formatting_and_parsing() {
        let script: Script = "start=0ms, ready=2s,fail=1m@25%".parse().expect("a script");
        let expected = Script {
            start_ms: 0,
            ready_ms: Some(2_000),
            fail: Some(Fault { after_ms: 60_000, percent: 25 }),
            ..Script::default()
        };
        assert_eq!(script, expected);
        assert_eq!(script.to_string().parse(), Ok(script));
        assert_eq!(script.amended("ready=never").map(|script| (script.start_ms, script.ready_ms)), Ok((0, None)));
        assert_eq!("".parse(), Ok(Script::default()));
        for text in
            ["start", "start=1", "start=25h", "ready=soon", "fail=1s@101%", "fail=1s@x", "stop=99999999999m", "x=1s"]
        {
            assert!(text.parse::<Script>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_fault_affects_its_share_of_pods_deterministically() {
        let rare = Fault { after_ms: 0, percent: 10 };
        let affected = (0..10_000).filter(|created| rare.affects(*created)).count();
        assert!((800..1_200).contains(&affected), "{affected}");
        assert!((0..1_000).all(|created| Fault { percent: 100, ..rare }.affects(created)));
        assert!((0..1_000).all(|created| !Fault { percent: 0, ..rare }.affects(created)));
    }
}
