//! Ranges of keys in etcd's form.

use bytes::Bytes;

/// The value of [`Keys::end`] for a range without an upper bound: a single zero byte, which is also the smallest valid
/// key.
pub const FROM_KEY: Bytes = Bytes::from_static(&[0]);

/// A single key or a range of keys.
///
/// # Examples
///
/// ```
/// use mechi_client::{Get, Keys};
///
/// // A prefix is a range: `0` is the byte after `/`.
/// assert_eq!(Keys::prefix("jobs/"), Keys::range("jobs/", "jobs0"));
/// assert_eq!(Get::keys(Keys::prefix("jobs/")), Get::prefix("jobs/"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Keys {
    /// The first key.
    pub key: Bytes,
    /// The first key after the range. It is empty for the single key `key`, and [`FROM_KEY`] for a range without end.
    pub end: Bytes,
}

impl Keys {
    /// A single key.
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::new() }
    }

    /// All keys with this prefix; all keys, if it is empty.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        if prefix.is_empty() {
            return Self::all();
        }
        let end = prefix_end(&prefix);
        Self { key: prefix, end }
    }

    /// All keys from `key` on.
    pub fn from(key: impl Into<Bytes>) -> Self {
        let key = key.into();
        let key = if key.is_empty() { FROM_KEY } else { key };
        Self { key, end: FROM_KEY }
    }

    /// The keys from `key` up to `end`, without `end` itself.
    pub fn range(key: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: end.into() }
    }

    /// All keys.
    pub fn all() -> Self {
        Self { key: FROM_KEY, end: FROM_KEY }
    }
}

/// The first key after all keys with this prefix: as in clientv3, the last byte that is not 0xff is incremented and the
/// rest cut off. Without such a byte the result is [`FROM_KEY`].
///
/// # Examples
///
/// ```
/// assert_eq!(&mechi_client::prefix_end(b"foo")[..], b"fop");
/// assert_eq!(&mechi_client::prefix_end(b"a\xff")[..], b"b");
/// assert_eq!(&mechi_client::prefix_end(b"\xff\xff")[..], b"\0");
/// ```
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < 0xff) else { return FROM_KEY };

    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

/// The first key after `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_is_the_same_as_in_clientv3() {
        let rows: [(&[u8], &[u8]); 6] = [
            (b"", b"\0"),
            (b"a", b"b"),
            (b"a\xff", b"b"),
            (b"a\xff\xff", b"b"),
            (b"\xff", b"\0"),
            (b"/registry/pods/", b"/registry/pods0"),
        ];
        for (prefix, end) in rows {
            assert_eq!(&prefix_end(prefix)[..], end, "{prefix:?}");
        }
        assert_eq!(Keys::prefix(""), Keys::all());
    }
}
