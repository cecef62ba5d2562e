//! Relates the store's quota, which counts live bytes, to the bytes that these take in the database's files.

use crate::limits::BUDGET_STEP_BYTES_MAX;

/// The files may exceed the live bytes by 1/n before they count in their place.
const OVERHEAD_FRACTION: u64 = 8;

/// Until the files take 1/n of the capacity, it is assumed that further data will not compress.
const SAMPLE_FRACTION: u64 = 16;

/// The bytes that count against the operator's quota. These are the `live_bytes`, unless their `stored_bytes` are far
/// more: keys are stored twice, so long random ones would break the [budget](crate::keeper::Budget).
pub fn charged_bytes(live_bytes: u64, stored_bytes: u64) -> u64 {
    // `stored_bytes` is measured a little later than a compaction, and no record is stored more than twice.
    let by_files = stored_bytes.saturating_sub(stored_bytes / OVERHEAD_FRACTION + BUDGET_STEP_BYTES_MAX);
    by_files.clamp(live_bytes, 2 * live_bytes)
}

/// The live bytes that fit into a `capacity` of stored bytes, if further data compresses like the present. For data
/// that does not compress, this is the capacity itself.
pub fn live_capacity(capacity: u64, live_bytes: u64, stored_bytes: u64) -> u64 {
    let sample_bytes = (capacity / SAMPLE_FRACTION).max(1);
    let (live_bytes, stored_bytes) = (live_bytes.max(stored_bytes).max(sample_bytes), stored_bytes.max(sample_bytes));
    u64::try_from(u128::from(capacity) * u128::from(live_bytes) / u128::from(stored_bytes)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_reported_quota_grows_with_the_compression() {
        assert_eq!(live_capacity(1_600, 10, 30), 1_600);
        assert_eq!(live_capacity(1_600, 4_000, 800), 8_000);
        assert_eq!(live_capacity(1_600, 1_400, 1_600), 1_600);
    }

    #[test]
    fn only_files_that_far_exceed_the_live_bytes_are_charged() {
        assert_eq!([GIB / 5, GIB + GIB / 10].map(|stored| charged_bytes(GIB, stored)), [GIB, GIB]);
        assert!(charged_bytes(GIB, 2 * GIB) > GIB + GIB / 2);
        assert_eq!(charged_bytes(0, GIB), 0, "the files were measured before the compaction");
    }
}
