//! Checks and trims the XML responses of S3 before object_store reads them.

use crate::backup::limits::ERROR_CHARACTERS_MAX;

/// The entities of XML with their characters. `&amp;` is last, so that nothing is unescaped twice.
const ENTITIES: [(&str, &str); 7] =
    [("&quot;", "\""), ("&#34;", "\""), ("&apos;", "'"), ("&#39;", "'"), ("&lt;", "<"), ("&gt;", ">"), ("&amp;", "&")];

/// The text of the first element with this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once(&format!("</{name}>"))?;
    Some(text)
}

/// Checks that a response is a listing, and that it has a continuation token if it is truncated. object_store would
/// mistake any other document for an empty listing, and a truncated page without a token for the last page.
pub(super) fn check_listing(page: &str) -> Result<(), &'static str> {
    let is_truncated = element(page, "IsTruncated").map(|value| value.trim().eq_ignore_ascii_case("true"));
    if is_truncated.is_none() && !page.contains("<ListBucketResult") {
        return Err("the response to ListObjectsV2 is no listing");
    }

    let has_token = element(page, "NextContinuationToken").is_some_and(|token| !token.trim().is_empty());
    if is_truncated == Some(true) && !has_token {
        return Err("a listing is truncated and has no continuation token: the server must support ListObjectsV2");
    }
    Ok(())
}

/// Removes the *foreign* names from a listing: names such as `a//b`, which object_store cannot parse and Mechi never
/// creates.
pub(super) fn without_foreign_names(listing: &str) -> String {
    let object_path: fn(&str) -> Option<&str> = |item| element(item, "Key");
    let folder_path: fn(&str) -> Option<&str> = |item| element(item, "Prefix")?.strip_suffix('/');

    let listing = without_foreign_items(listing, "Contents", object_path);
    without_foreign_items(&listing, "CommonPrefixes", folder_path)
}

/// Removes each element named `tag` in which `path_of` finds a foreign path.
fn without_foreign_items(listing: &str, tag: &str, path_of: fn(&str) -> Option<&str>) -> String {
    let open = format!("<{tag}>");
    let close = format!("</{tag}>");

    let mut parts = listing.split(&open);
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once(&close) {
            Some((item, rest)) if path_of(item).is_some_and(is_foreign) => kept += rest,
            _ => {
                kept += &open;
                kept += part;
            }
        }
    }
    kept
}

/// Whether the last part of a path is empty, is `.` or `..`, or has an entity or a control character.
fn is_foreign(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    matches!(name, "" | "." | "..") || name.contains(|character: char| character == '&' || character.is_control())
}

/// Extracts the server's explanation of an error as one line, with `secrets` redacted. The rest of the response is left
/// out, because it may repeat the request with its credentials.
pub(super) fn explanation(response: &str, secrets: &[String]) -> String {
    let parts: Vec<_> = ["Code", "Message", "Details"].iter().filter_map(|name| element(response, name)).collect();
    let mut text = parts.join(": ");

    for (entity, character) in ENTITIES {
        text = text.replace(entity, character);
    }
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        text = text.replace(secret, "[hidden]");
    }

    text.chars()
        .map(|character| if character.is_control() { ' ' } else { character })
        .take(ERROR_CHARACTERS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_loses_only_names_that_are_no_path() {
        let object = |key: &str| format!("<Contents><Key>p&amp;/{key}</Key><Size>1</Size></Contents>");
        let folder = |name: &str| format!("<CommonPrefixes><Prefix>p&amp;/{name}/</Prefix></CommonPrefixes>");
        let listing = |names: &[&str]| {
            let items: String = names.iter().flat_map(|name| [object(name), folder(name)]).collect();
            format!("<L><Prefix>p&amp;/</Prefix>{items}<Next>1</Next></L>")
        };
        let all = listing(&["", "a", ".", "..", "\t", "é b", "&#x1;"]);
        assert_eq!(without_foreign_names(&all), listing(&["a", "é b"]));
    }

    #[test]
    fn an_explanation_has_code_and_message_but_no_secret_and_no_control_character() {
        let response = "<Error><Code>Denied</Code><Message>&quot;id7&quot;\x1b\nis wrong</Message><Key>x</Key></Error>";
        assert_eq!(explanation(response, &["id7".into(), String::new()]), "Denied: \"[hidden]\"  is wrong");
    }
}
