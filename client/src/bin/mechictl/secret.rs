//! Which values are secret. `undo` and the page do not show these unasked.

use crate::decode;

/// In a key, in any case.
const KEY_WORDS: [&str; 5] = ["secret", "passw", "token", "credential", "private"];
/// The ends of keys such as `tls.key` and `api_key`.
const KEY_ENDS: [&str; 4] = [".key", "-key", "_key", "apikey"];
/// Private keys in PEM, in OpenPGP's armor, of age, and in a kubeconfig.
const VALUE_WORDS: [&str; 4] = ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----", "AGE-SECRET-KEY-", "client-key-data"];

pub(crate) fn is_secret(key: &[u8], value: &[u8]) -> bool {
    let key = String::from_utf8_lossy(key).to_ascii_lowercase();
    // The first has what is not text, and the second what Kubernetes has encoded.
    let texts = [String::from_utf8_lossy(value), decode::text(value).into()];
    KEY_WORDS.iter().any(|word| key.contains(word))
        || KEY_ENDS.iter().any(|end| key.ends_with(end))
        || texts.iter().any(|text| VALUE_WORDS.iter().any(|word| text.contains(word)))
        || texts[1].lines().any(|line| line == "kind: Secret")
}
