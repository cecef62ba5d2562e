//! Runs the commands of a page on one machine, with the site's addresses and paths in place of the page's.

use super::page;
use crate::careless::operator::Operator;
use anyhow::{Context, Result, ensure};
use mechi_harness::oracle;
use std::ops::RangeBounds;
use std::os::unix::fs::PermissionsExt;

/// Texts of a page, and what replaces each.
pub(crate) type Values<'a> = &'a [(&'a str, &'a str)];

/// Stands in for the machine's users and journal, and answers password prompts. `as_member` adds the unit's variables.
/// A line with the password has eight bytes, so that no buffered read ends within one.
const PRELUDE: &str = r#"set -e -o pipefail
cd "$1"; PATH=$1/bin:$PATH; exec < <(yes secret7)
sudo() { [ "$1" != -u ] || shift 2; "$@"; }
chown() { test -e "${@: -1}"; }
journalctl() { tail -n "${@: -1}" journal; }
as_member() { (set -a; . ./mechi.env; "$@"); }"#;

impl Operator {
    /// Runs all commands of a section on machine `n`; returns their output.
    pub(crate) fn run(&mut self, section: &str, n: usize, values: Values<'_>) -> Result<String> {
        self.run_some(section, .., n, values)
    }

    /// Runs the commands at these positions.
    pub(crate) fn run_some(
        &mut self,
        section: &str,
        positions: impl RangeBounds<usize>,
        n: usize,
        values: Values<'_>,
    ) -> Result<String> {
        let (commands, mut said) = (self.read(section, positions, n, values)?, String::new());
        let is_of_unit = |command: &String| command.starts_with("sudo systemctl ");
        // Consecutive commands share a shell, and its variables.
        for part in commands.chunk_by(|one, next| !is_of_unit(one) && !is_of_unit(next)) {
            match part[0].strip_prefix("sudo systemctl ") {
                Some("enable --now mechi") => self.site.start(n)?,
                Some("restart mechi") => self.restart_unit(n)?,
                _ => said += &self.shell(n, &part.join("\n")).with_context(|| format!("O12: {section} fails"))?,
            }
        }
        Ok(said)
    }

    /// The arguments of a section's command that starts a member, for machine `n`'s unit.
    pub(crate) fn arguments(
        &mut self,
        section: &str,
        position: usize,
        n: usize,
        values: Values<'_>,
    ) -> Result<Vec<String>> {
        let command = self.read(section, position..=position, n, values)?.concat();
        let words = self.shell(n, &format!(r"printf '%s\n' {command}"))?;
        Ok(words.lines().skip(1).map(str::to_owned).collect())
    }

    /// Restarts machine `n`, and waits until it serves.
    pub(crate) fn restart_unit(&mut self, n: usize) -> Result<()> {
        self.site.stop(n)?;
        self.site.start(n)?;
        self.site.must_serve(n)
    }

    fn read(
        &mut self,
        section: &str,
        at: impl RangeBounds<usize>,
        n: usize,
        values: Values<'_>,
    ) -> Result<Vec<String>> {
        let all = page::procedures()?.remove(section).with_context(|| format!("the manual has no {section}"))?;
        let commands: Vec<_> = all.into_iter().enumerate().filter(|(position, _)| at.contains(position)).collect();
        ensure!(!commands.is_empty(), "{section} has too few commands");
        self.typed.extend(commands.iter().map(|(position, _)| (section.to_owned(), *position)));
        let own = self.values(n);
        let values: Vec<_> = values.iter().copied().chain(own.iter().map(|(text, value)| (*text, &**value))).collect();
        Ok(commands.iter().map(|(_, command)| substitute(command, &values)).collect())
    }

    /// What the examples' addresses and paths are on machine `n`.
    fn values(&self, n: usize) -> Vec<(&'static str, String)> {
        let (site, server) = (&self.site, &self.site.machines[n].server);
        let home = site.path("").display().to_string();
        vec![
            ("10.0.0.1:2379", site.endpoint(n)),
            ("https://10.0.0.1:2380", site.peer_url(n)),
            ("10.0.0.1:2381", server.endpoint()),
            ("10.0.0.1", "127.0.0.1".into()),
            ("10.0.0.2", "127.0.0.1".into()),
            ("10.0.0.3", "127.0.0.1".into()),
            ("--data-dir=/var/lib/mechi", site.directory_flags(n).join(" ")),
            ("/var/lib/mechi", site.data_dir(n).display().to_string()),
            ("/etc/mechi/", home.clone()),
            ("/var/log/mechi/", home.clone()),
            ("/mnt/", home),
            ("mechi config", "as_member mechi config".into()),
        ]
    }

    /// Runs a script on machine `n`, with the variables that the manual assumes; returns its output.
    pub(crate) fn shell(&mut self, n: usize, script: &str) -> Result<String> {
        let exports = self.read("cluster.md#5-connect", ..2, n, &[])?.join("\n");
        let site = &self.site;
        let variable = |flag: &String| {
            let (name, value) = flag.split_once('=').unwrap_or((flag, "true"));
            format!("ETCD_{}='{value}'\n", name.trim_start_matches('-').to_uppercase().replace('-', "_"))
        };
        std::fs::write(site.path("mechi.env"), site.unit_flags(n).iter().map(variable).collect::<String>())?;
        std::fs::write(site.path("journal"), site.machines[n].server.log())?;
        if std::fs::create_dir(site.path("bin")).is_ok() {
            let programs = [site.program.clone(), oracle::mechictl(), oracle::etcd_3_7("etcdutl")];
            for (name, program) in ["mechi", "mechictl", "etcdutl"].into_iter().zip(programs) {
                let path = site.path("bin").join(name);
                std::fs::write(&path, format!("#!/bin/sh\nexec '{}' \"$@\"\n", program.display()))?;
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?;
            }
        }
        // The time limits are for a machine that runs many tests at once.
        let text =
            format!("{PRELUDE}\n{exports}\nexport ETCDCTL_COMMAND_TIMEOUT=30s ETCDCTL_DIAL_TIMEOUT=30s\n{script}");
        let ran = site.output("bash".as_ref(), &["-c".into(), text, "-".into(), site.path(".").display().to_string()]);
        site.note_run(&format!("on machine {n}: {script}"), &ran);
        ensure!(ran.is_done, "{script}: {}", ran.said);
        Ok(ran.said)
    }
}

/// Replaces the texts in one pass; where several match, the first one.
fn substitute(mut command: &str, values: Values<'_>) -> String {
    let mut done = String::new();
    while let Some(next) = command.chars().next().map(|it| &command[..it.len_utf8()]) {
        let (text, value) = values.iter().copied().find(|(text, _)| command.starts_with(text)).unwrap_or((next, next));
        done += value;
        command = &command[text.len()..];
    }
    done
}
