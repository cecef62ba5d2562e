//! `mechi certs rotate`: replaces both CAs in three steps, between which the operator deploys the folders.
//!
//! The *holders* of certificates, members and clients, can be updated one at a time, because the files of each step are
//! compatible with those of the previous step. An interrupted step can be repeated.

use super::authority::{self, Authorities, Authority, Phase};
use super::holder::{CertificateFile, Holder, StaleCopy};
use super::renewal::{Change, Renewal};
use crate::tls::issue::certificate::{Certificate, Period};
use crate::tls::issue::files;
use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use rcgen::{KeyPair, SubjectPublicKeyInfo};
use std::path::Path;

/// The remedy for a holder with an unusable certificate.
pub(super) const RECREATE_ADVICE: &str =
    "remove the holder's folder, and create it again with `add-member` or `add-client`";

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
/// # Errors
///
/// The step is out of order, or the CAs are damaged or were made by another program.
pub(super) fn rotate(folder: &Path, step: Step) -> Result<Renewal> {
    let authorities = Authorities::read(folder)?;
    let holders = Holder::list_all(folder)?;
    change_authorities(folder, step, &authorities, &holders)?;

    // Bring the holders in line with the changed CAs.
    let authorities = Authorities::read(folder)?;
    let mut outcome = Renewal::default();
    for holder in &holders {
        outcome.update_copies(holder, &authorities);
        if step == Step::Issue {
            for file in holder.certificates() {
                let change = reissue(authorities.signer_of(file.role), &file);
                outcome.record(file.path, change);
            }
        }
    }

    // After a failure the rotation stays in progress, so that the step can be repeated.
    if step == Step::Retire && outcome.failed.is_empty() {
        authority::end_rotation(folder)?;
    }
    Ok(outcome)
}

/// Checks that a step may run, and makes its change in the CAs' folder, unless an earlier attempt has already made it.
fn change_authorities(folder: &Path, step: Step, authorities: &Authorities, holders: &[Holder]) -> Result<()> {
    let phase = Phase::of(folder)?;
    match (step, phase) {
        (Step::Trust { days }, Phase::Settled) => {
            for authority in authorities.both() {
                authority.check_origin()?;
            }
            check_none_locked_out(holders, authorities)?;
            authority::begin_rotation(folder, Period::days(days))
        }
        (Step::Trust { .. }, Phase::Trusting) => check_none_locked_out(holders, authorities),
        (Step::Issue, Phase::Trusting) => {
            check_all_trust_new(folder, holders, authorities)?;
            authority::switch_signer(folder)
        }
        (Step::Issue, Phase::Issuing) => Ok(()),
        (Step::Retire, Phase::Issuing) => {
            check_all_reissued(folder, holders, authorities)?;
            authority::replace_old(folder)
        }
        _ => bail!("nothing was changed: {}", describe_next_step(folder, phase)),
    }
}

fn describe_next_step(folder: &Path, phase: Phase) -> String {
    let (last, next) = match phase {
        Phase::Settled => return format!("no rotation is in progress; {} begins one", command(folder, "trust")),
        Phase::Trusting => ("trust", "issue"),
        Phase::Issuing => ("issue", "retire"),
    };
    format!("once all machines have the files of `{last}`, the next step is {}", command(folder, next))
}

/// Fails if a holder's certificate comes from an unknown CA, or if a holder trusts an unknown CA. A rotation would
/// break the connections that depend on that CA.
fn check_none_locked_out(holders: &[Holder], authorities: &Authorities) -> Result<()> {
    let is_own = |ca: &Certificate| authorities.both().iter().any(|authority| authority.includes(ca));

    for holder in holders {
        for CertificateFile { path, role } in holder.certificates() {
            let certificate = Certificate::read(&path).context(RECREATE_ADVICE)?;
            ensure!(
                authorities.signer_of(role).trusts(&certificate),
                "no CA in ca/ has signed {}: restore ca/ if it has lost files; if not, {RECREATE_ADVICE}",
                path.display()
            );
        }

        for StaleCopy { path, .. } in holder.stale_copies(authorities) {
            ensure!(
                !path.try_exists()? || Certificate::read_all(&path)?.iter().all(is_own),
                "{} has a CA that is not in ca/, which a rotation would drop: keep it in the deployed copy instead",
                path.display()
            );
        }
    }
    Ok(())
}

/// Fails unless the first step has reached all holders.
fn check_all_trust_new(folder: &Path, holders: &[Holder], authorities: &Authorities) -> Result<()> {
    for holder in holders {
        if let Some(copy) = holder.stale_copies(authorities).first() {
            bail!("{} lacks the new CA: run {} again", copy.path.display(), command(folder, "trust"));
        }
    }
    Ok(())
}

/// Fails unless the second step has reached all holders.
fn check_all_reissued(folder: &Path, holders: &[Holder], authorities: &Authorities) -> Result<()> {
    for CertificateFile { path, role } in holders.iter().flat_map(Holder::certificates) {
        let is_new = Certificate::read(&path)?.is_signed_by(&authorities.signer_of(role).certificate);
        ensure!(is_new, "{} is not from the new CA: run {} again", path.display(), command(folder, "issue"));
    }
    Ok(())
}

/// Reissues a certificate from the new CA, unless the new CA has already signed it.
fn reissue(authority: &Authority, file: &CertificateFile) -> Result<Change> {
    let old = Certificate::read(&file.path)?;
    if old.is_signed_by(&authority.certificate) {
        return Ok(Change::Kept);
    }
    ensure!(authority.trusts(&old), "neither the old nor the new CA has signed it");

    // If the holder's private key is in this directory, it may have been stolen together with the CAs' keys, so replace
    // it too.
    let key_path = file.path.with_extension("key");
    let pem = if key_path.try_exists()? {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let pem = authority.sign_again(&old, file.role, &key)?;
        // Write the key first. If a crash follows, the certificate is still the old one, so repeating the step replaces
        // both files.
        files::replace(&key_path, &key.serialize_pem())?;
        pem
    } else {
        authority.sign_again(&old, file.role, &SubjectPublicKeyInfo::from_der(&old.public_key)?)?
    };

    files::replace(&file.path, &pem)?;
    Ok(Change::Replaced)
}
