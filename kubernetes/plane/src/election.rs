//! The flags of the leader election, with the names and defaults of Kubernetes' components.

use crate::limits::LEASE_SECONDS;
use crate::local::remote::seconds;
use mechi_model::elect::{Elector, TTL_MS};

/// The default time between two renewals, unless a third of the lease is shorter.
const RETRY_PERIOD_MS: u64 = 2_000;

// The times of an election. A doc comment here would appear in the help.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Election {
    /// Time from a leader's last renewal until another replica takes over: 2s to 1h [default: 15s]
    #[arg(long = "leader-elect-lease-duration", value_name = "DURATION", value_parser = seconds)]
    lease_seconds: Option<u64>,
    /// Time from a leader's last renewal until it stops acting [default: two thirds of the lease]
    #[arg(long = "leader-elect-renew-deadline", value_name = "DURATION", value_parser = seconds)]
    deadline_seconds: Option<u64>,
    /// Time between two renewals [default: 2s, or a third of the lease if that is shorter]
    #[arg(long = "leader-elect-retry-period", value_name = "DURATION", value_parser = seconds)]
    period_seconds: Option<u64>,
}

impl Election {
    /// Checks that a leader renews before its deadline, and that the deadline comes before the lease's end.
    ///
    /// # Errors
    ///
    /// Returns a message that names the wrong flag.
    pub fn check(&self) -> Result<(), String> {
        if let Some(lease) = self.lease_seconds
            && !LEASE_SECONDS.contains(&lease)
        {
            let (least, most) = LEASE_SECONDS.into_inner();
            return Err(format!("--leader-elect-lease-duration is {lease}s, and must be from {least}s to {most}s"));
        }

        let lease = self.lease_ms();
        let deadline = self.deadline_ms();
        if deadline >= lease {
            return Err(format!(
                "--leader-elect-renew-deadline is {deadline} ms, and must be shorter than the lease of {lease} ms"
            ));
        }

        let period = self.period_ms();
        if period == 0 || period >= deadline {
            return Err(format!(
                "--leader-elect-retry-period is {period} ms, and must be above 0 and shorter than the renew deadline \
                 of {deadline} ms"
            ));
        }
        Ok(())
    }

    pub(crate) fn elector(&self, component: &str, identity: &str) -> Elector {
        Elector::new(component, identity, self.lease_ms()).renewing(self.period_ms(), self.deadline_ms())
    }

    pub(crate) fn lease_ms(&self) -> u64 {
        self.lease_seconds.map_or(TTL_MS, milliseconds)
    }

    fn deadline_ms(&self) -> u64 {
        self.deadline_seconds.map_or(self.lease_ms() * 2 / 3, milliseconds)
    }

    fn period_ms(&self) -> u64 {
        self.period_seconds.map_or(RETRY_PERIOD_MS.min(self.lease_ms() / 3), milliseconds)
    }
}

fn milliseconds(seconds: u64) -> u64 {
    seconds.saturating_mul(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_flags_the_times_are_those_of_kubernetes() {
        let election = Election::default();
        assert_eq!([election.lease_ms(), election.deadline_ms(), election.period_ms()], [15_000, 10_000, 2_000]);
    }

    #[test]
    fn a_short_lease_shortens_the_other_times() {
        let election = Election { lease_seconds: Some(3), ..Election::default() };
        assert_eq!([election.deadline_ms(), election.period_ms()], [2_000, 1_000]);
        assert_eq!(election.check(), Ok(()));
    }
}
