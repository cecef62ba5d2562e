//! Which values are secret. `undo` and the page do not show these unasked.

use crate::decode;

/// Words that mark a key as secret, in upper or lower case.
const KEY_WORDS: [&str; 5] = ["secret", "passw", "token", "credential", "private"];
/// The ends of keys such as `tls.key` and `api_key`.
const KEY_ENDS: [&str; 4] = [".key", "-key", "_key", "apikey"];
/// Private keys in PEM, in OpenPGP's armor, of age, and in a kubeconfig.
const VALUE_WORDS: [&str; 4] = ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----", "AGE-SECRET-KEY-", "client-key-data"];

pub(crate) fn is_secret(key: &[u8], value: &[u8]) -> bool {
    is_secret_key(key) || is_secret_value(value)
}

fn is_secret_key(key: &[u8]) -> bool {
    let key = String::from_utf8_lossy(key).to_ascii_lowercase();
    KEY_WORDS.iter().any(|word| key.contains(word)) || KEY_ENDS.iter().any(|end| key.ends_with(end))
}

fn is_secret_value(value: &[u8]) -> bool {
    // Decoding reveals what Kubernetes has encoded, but hides the words of a binary value in base64. So both count.
    let raw = String::from_utf8_lossy(value);
    let decoded = decode::text(value);

    let has_private_key = VALUE_WORDS.iter().any(|word| raw.contains(word) || decoded.contains(word));
    has_private_key || decoded.lines().any(|line| line == "kind: Secret")
}
