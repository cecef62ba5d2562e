//! Words the fixes that can lock clients out. Each begins with the clients that it would lock out.

use crate::limits::LOCKED_OUT_NAMES_MAX;
use crate::survey::visit::Visit;
use mechi_report::Client;
use std::collections::BTreeSet;

/// The recent clients of the members that were asked.
#[derive(Default)]
pub(super) struct Clients {
    /// `None` if no member has told them.
    known: Option<BTreeSet<Client>>,
    /// Whether some member has not told them.
    is_partial: bool,
}

impl Clients {
    pub(super) fn of<'a>(visits: impl Iterator<Item = &'a Visit>) -> Self {
        let (mut known, mut told, mut members) = (None::<BTreeSet<Client>>, BTreeSet::new(), BTreeSet::new());
        for visit in visits {
            members.extend(visit.known_ids());
            if let Some(report) = visit.report().filter(|report| report.has_names) {
                known.get_or_insert_default().extend(report.clients.iter().cloned());
                told.extend(visit.metrics().and_then(|metrics| metrics.member_id()));
            }
        }
        Self { known, is_partial: !members.is_subset(&told) }
    }

    pub(super) fn enable_users(&self) -> String {
        let need = |client: &Client| match (client.name.as_str(), client.uses_gateway) {
            ("", _) | (_, true) => Some("a user with a password"),
            // The fix itself makes this user.
            ("root", _) => None,
            _ => (!client.has_role).then_some("a user of its certificate's name, with a role"),
        };
        let fix = "`mechictl user add root`, `mechictl user grant-role root root`, `mechictl auth enable`. From then \
                   on you need --user=root yourself, unless your certificate names a user with that role";
        self.before(fix, "a user and a role", need)
    }

    pub(super) fn require_certificates(&self) -> String {
        let fix = "start the member with --client-cert-auth and --trusted-ca-file";
        self.before(fix, "a certificate", |client| (!client.has_certificate).then_some("a certificate"))
    }

    /// For a `fix` after which only TLS is served.
    pub(super) fn require_tls(&self, fix: &str) -> String {
        self.before(fix, "TLS", |client| (!client.is_secure).then_some("an https:// endpoint and the CA"))
    }

    /// Puts the warning before a `fix` that locks out each client without `lack`. `need` says what one client needs.
    fn before(&self, fix: &str, lack: &str, need: impl Fn(&Client) -> Option<&'static str>) -> String {
        let Some(known) = &self.known else {
            return format!(
                "this locks out every client without {lack}, and the server does not name its clients here. Prepare \
                 all of them first; then {fix}"
            );
        };

        let describe = |client: &Client| {
            let at = if client.name.is_empty() { "" } else { "@" };
            Some(format!("{}{at}{} (needs {})", client.name, client.host, need(client)?))
        };
        let mut affected = Vec::from_iter(BTreeSet::from_iter(known.iter().filter_map(describe)));
        if affected.len() > LOCKED_OUT_NAMES_MAX {
            let more = affected.split_off(LOCKED_OUT_NAMES_MAX).len();
            affected.push(format!("{more} more"));
        }
        if self.is_partial {
            affected.push("perhaps clients of the members that are not in --endpoints".to_owned());
        }

        if affected.is_empty() {
            return format!("no client of the last day, or since the members' starts, lacks {lack}; so {fix}");
        }
        format!("this locks out {}. Prepare them first; then {fix}", affected.join(", "))
    }
}
