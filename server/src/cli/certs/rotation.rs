//! `mechi certs rotate`: replaces both CAs in three steps, between which the operator deploys the folders.
//!
//! After each step, the files of any holder work with those of the step before. A step that was interrupted can be
//! repeated.

use super::authority::{self, Authority, Ca, Phase};
use super::renewal::{Holder, Renewal, holders};
use crate::tls::issue::certificate::{Certificate, Period, Role};
use crate::tls::issue::files;
use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use rcgen::{KeyPair, SubjectPublicKeyInfo};
use std::path::Path;

/// The remedy for a holder with an unusable certificate.
pub(super) const RECREATE: &str = "remove the holder's folder, and create it again with `add-member` or `add-client`";

/// The steps, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
pub(super) enum Step {
    /// Step 1: create new CAs, and add them to the trusted CAs of all members and clients
    Trust {
        /// Validity of the new CAs, in days
        #[arg(long, value_name = "N", default_value_t = 3650, value_parser = super::days())]
        days: u32,
    },
    /// Step 2: issue all certificates from the new CAs, with new keys where the directory holds the old ones
    Issue,
    /// Step 3: remove the old CAs from the trusted ones, and delete their keys
    Retire,
}

/// The command that runs the step of this `name` on `folder`.
pub(super) fn command(folder: &Path, name: &str) -> String {
    format!("`mechi certs --dir={} rotate {name}`", mechi_text::quote::shell_word(&folder.display().to_string()))
}

/// Runs a step.
///
/// - Errors: it is not this step's turn, or the CAs are damaged or were made by another program.
pub(super) fn rotate(folder: &Path, step: Step) -> Result<Renewal> {
    let (authorities, holders) = (Authority::both(folder)?, holders(folder)?);
    let phase = Phase::of(folder)?;
    match (step, phase) {
        (Step::Trust { days }, Phase::Settled) => {
            authorities.iter().try_for_each(Authority::check_origin)?;
            holders.iter().try_for_each(|holder| check_holder(holder, &authorities))?;
            authority::begin_rotation(folder, Period::days(days))?;
        }
        (Step::Trust { .. }, Phase::Trusting) => {
            holders.iter().try_for_each(|holder| check_holder(holder, &authorities))?;
        }
        (Step::Issue, Phase::Trusting) => {
            if let Some((copy, _)) = holders.iter().flat_map(|holder| holder.stale_copies(&authorities)).next() {
                bail!("{} lacks the new CA: run {} again", copy.display(), command(folder, "trust"));
            }
            authority::switch_signer(folder)?;
        }
        (Step::Issue, Phase::Issuing) => {}
        (Step::Retire, Phase::Issuing) => {
            for (path, role) in holders.iter().flat_map(Holder::certificates) {
                let is_new = Certificate::read(&path)?.is_signed_by(&authorities[Ca::of(role) as usize].certificate);
                ensure!(is_new, "{} is not from the new CA: run {} again", path.display(), command(folder, "issue"));
            }
            authority::replace_old(folder)?;
        }
        _ => bail!("nothing was changed: {}", position(folder, phase)),
    }

    let (authorities, mut done) = (Authority::both(folder)?, Renewal::default());
    for holder in &holders {
        done.update_copies(holder, &authorities);
        for (path, role) in holder.certificates().filter(|_| step == Step::Issue) {
            let issued = reissue(&authorities[Ca::of(role) as usize], &path, role);
            done.note(path, issued);
        }
    }
    if step == Step::Retire && done.failed.is_empty() {
        authority::end_rotation(folder)?;
    }
    Ok(done)
}

fn position(folder: &Path, phase: Phase) -> String {
    let (last, next) = match phase {
        Phase::Settled => return format!("no rotation is in progress; {} begins one", command(folder, "trust")),
        Phase::Trusting => ("trust", "issue"),
        Phase::Issuing => ("issue", "retire"),
    };
    format!("once all machines have the files of `{last}`, the next step is {}", command(folder, next))
}

/// Fails if a rotation would lock this holder out, or those whom it trusts.
fn check_holder(holder: &Holder, authorities: &[Authority; 2]) -> Result<()> {
    for (path, role) in holder.certificates() {
        let is_trusted = authorities[Ca::of(role) as usize].trusts(&Certificate::read(&path).context(RECREATE)?);
        let shown = path.display();
        ensure!(is_trusted, "no CA in ca/ has signed {shown}: restore ca/ if it has lost files; if not, {RECREATE}");
    }
    let is_own = |ca: &Certificate| authorities.iter().any(|authority| authority.includes(ca));
    for (copy, _) in holder.stale_copies(authorities) {
        ensure!(
            !copy.try_exists()? || Certificate::read_all(&copy)?.iter().all(is_own),
            "{} has a CA that is not in ca/, which a rotation would drop: keep it in the deployed copy instead",
            copy.display()
        );
    }
    Ok(())
}

/// Replaces a certificate by one of the new CA, unless it is one; returns whether it has.
fn reissue(authority: &Authority, path: &Path, role: Role) -> Result<bool> {
    let old = Certificate::read(path)?;
    if old.is_signed_by(&authority.certificate) {
        return Ok(false);
    }
    ensure!(authority.trusts(&old), "neither the old nor the new CA has signed it");
    let (name, period) = (old.common_name.as_deref().unwrap_or_default(), old.period.again());
    let key_path = path.with_extension("key");
    // A key that lies beside those of the CAs may have been stolen with them.
    let pem = if key_path.try_exists()? {
        let key = KeyPair::generate()?;
        let pem = authority.sign(role, name, &old.hosts, period, &key)?;
        // The key first: after a crash, the old certificate makes the repeated step replace both.
        files::replace(&key_path, &key.serialize_pem())?;
        pem
    } else {
        authority.sign(role, name, &old.hosts, period, &SubjectPublicKeyInfo::from_der(&old.public_key)?)?
    };
    files::replace(path, &pem).map(|()| true)
}
