//! Hides passwords in the values of flags.

/// The placeholder that is shown instead of a password.
const HIDDEN: &str = "xxxxx";

/// Returns the value of the flag `name` for display, with any password or token masked.
pub(crate) fn shown(name: &str, value: &str) -> String {
    match (name, value.split_once(':')) {
        (_, _) if value.is_empty() => String::new(),
        ("password" | "new-user-password" | "dest-password" | "auth-jwt-token", _) => HIDDEN.to_owned(),
        ("user" | "dest-user", Some((user, _))) => format!("{user}:{HIDDEN}"),
        _ => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_in_flags_are_hidden() {
        for (name, value, want) in [
            ("password", "secret", "xxxxx"),
            ("password", "", ""),
            ("user", "root:sec:ret", "root:xxxxx"),
            ("user", "root", "root"),
            ("write-out", "json", "json"),
        ] {
            assert_eq!(shown(name, value), want);
        }
    }
}
