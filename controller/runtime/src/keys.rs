//! Prefixes of keys, and the default place of caches and elections.

/// The prefix of `mechi-control`'s keys, which a cache watches unless it names another.
pub const ROOT: &str = "/mechi-control/";

/// The key of a component's election below [`ROOT`].
pub fn election(component: &str) -> String {
    format!("{ROOT}_coord/election/{component}")
}

/// The end of the range of all keys with a prefix.
///
/// # Panics
///
/// Panics if the prefix is empty.
pub fn prefix_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    let last = end.last_mut().expect("a prefix has bytes");
    *last = last.checked_add(1).expect("UTF-8 has no byte 0xff");
    end
}
