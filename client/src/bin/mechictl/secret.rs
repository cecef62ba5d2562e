//! Guesses which values are secret. `undo` and the web page of `mechictl ui` hide such values by default.

use crate::decode;

/// Words that mark a key as secret, in upper or lower case.
const KEY_WORDS: [&str; 5] = ["secret", "passw", "token", "credential", "private"];
/// Suffixes that mark a key as secret, as in `tls.key` and `api_key`.
const KEY_SUFFIXES: [&str; 4] = [".key", "-key", "_key", "apikey"];
/// Text that reveals a private key in a value. In order: PEM, OpenPGP's ASCII armor, the encryption tool `age`, and a
/// kubeconfig.
const VALUE_WORDS: [&str; 4] = ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----", "AGE-SECRET-KEY-", "client-key-data"];

pub(crate) fn is_secret(key: &[u8], value: &[u8]) -> bool {
    is_secret_key(key) || is_secret_value(value)
}

fn is_secret_key(key: &[u8]) -> bool {
    let key = String::from_utf8_lossy(key).to_ascii_lowercase();
    KEY_WORDS.iter().any(|word| key.contains(word)) || KEY_SUFFIXES.iter().any(|end| key.ends_with(end))
}

fn is_secret_value(value: &[u8]) -> bool {
    // Search both forms. The decoded form reveals the contents of a Kubernetes object, but shows other binary values as
    // base64, so their text can be found only in the raw form.
    let raw = String::from_utf8_lossy(value);
    let decoded = decode::text(value);

    let has_private_key = VALUE_WORDS.iter().any(|word| raw.contains(word) || decoded.contains(word));
    has_private_key || decoded.lines().any(|line| line == "kind: Secret")
}
