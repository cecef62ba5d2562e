//! Hashes and checks passwords, on a bounded number of threads.
//!
//! One check takes some 50 ms of a processor, by design. Without a bound, clients that log in would take all processors
//! from the member's own threads.

use super::password_queue::{Applicant, Turn, Turns};
use super::secret::Secret;
use crate::limits::PASSWORD_BYTES_MAX;
use bytes::Bytes;
use mechi_core::outcome::Error;
use std::thread::available_parallelism;

/// Hashes and checks passwords.
#[derive(Debug)]
pub struct Passwords {
    /// `--bcrypt-cost`, for new hashes.
    cost: u32,
    turns: Turns,
}

impl Passwords {
    /// Uses half of the processors, and at least one.
    pub fn new(cost: u32) -> Self {
        let processors = available_parallelism().map_or(1, usize::from);
        Self { cost, turns: Turns::new((processors / 2).max(1)) }
    }

    /// Hashes a new password.
    ///
    /// # Errors
    ///
    /// `PasswordTooLong` if bcrypt would ignore a part of it, and `TooManyRequests` if too many others wait.
    pub async fn hash(&self, applicant: Applicant<'_>, password: Secret<String>) -> Result<String, Error> {
        if password.expose().len() > PASSWORD_BYTES_MAX {
            return Err(Error::PasswordTooLong);
        }

        let cost = self.cost;
        let turn = self.turns.take(applicant, password.expose()).await?;
        let hashed = run_in_turn(turn, move || bcrypt::hash(password.expose(), cost)).await?;

        hashed.map_err(|error| {
            tracing::error!(%error, "a password cannot be hashed");
            Error::AuthFailed
        })
    }

    /// Whether the password matches the hash. If `hash` is `None`, it does the same amount of work and returns false,
    /// so that timing does not reveal which users exist.
    ///
    /// # Errors
    ///
    /// `TooManyRequests` if too many others wait.
    pub async fn check(
        &self,
        applicant: Applicant<'_>,
        password: Secret<String>,
        hash: Option<Bytes>,
    ) -> Result<bool, Error> {
        let cost = self.cost;
        let turn = self.turns.take(applicant, password.expose()).await?;

        let check = move || match hash.as_deref().map(std::str::from_utf8) {
            Some(Ok(hash)) => bcrypt::verify(password.expose(), hash).unwrap_or(false),
            _ => {
                let _ = bcrypt::hash(password.expose(), cost);
                false
            }
        };
        run_in_turn(turn, check).await
    }
}

/// Runs `work` on a blocking thread, and keeps the turn until it has ended.
async fn run_in_turn<T: Send + 'static>(turn: Turn, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(move || {
        // The closure owns the turn, because the thread stays busy even if the client cancels its call.
        let _turn = turn;
        work()
    });
    done.await.map_err(|_| Error::Stopped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Secret<String> {
        Secret::new(text.to_owned())
    }

    #[tokio::test]
    async fn only_the_right_password_matches_its_hash() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash(Applicant::default(), secret("right")).await.unwrap();
        assert!(hash.starts_with("$2") && hash.contains("$04$"), "{hash}");
        for (password, wanted) in [("right", true), ("wrong", false), ("", false)] {
            assert_eq!(
                passwords.check(Applicant::default(), secret(password), Some(hash.clone().into())).await,
                Ok(wanted),
                "{password}"
            );
        }
        assert_eq!(passwords.check(Applicant::default(), secret("right"), None).await, Ok(false), "an unknown user");
        assert_eq!(
            passwords.check(Applicant::default(), secret(""), Some(Bytes::new())).await,
            Ok(false),
            "a user whose password was removed"
        );
    }

    #[tokio::test]
    async fn hashes_of_etcds_library_are_read() {
        // From the tests of Go's bcrypt.
        let hash = "$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga";
        assert_eq!(Passwords::new(4).check(Applicant::default(), secret("allmine"), Some(hash.into())).await, Ok(true));
    }

    #[tokio::test]
    async fn a_password_that_bcrypt_would_cut_is_refused() {
        let passwords = Passwords::new(4);
        assert_eq!(passwords.hash(Applicant::default(), secret(&"x".repeat(73))).await, Err(Error::PasswordTooLong));
        assert!(passwords.hash(Applicant::default(), secret(&"x".repeat(72))).await.is_ok());
    }
}
