//! Bounds of the control plane's benchmark.

use std::time::Duration;

/// Time for the nodes to register, and for the control plane to become idle.
pub const SETTLE_MAX: Duration = Duration::from_secs(300);

/// Time to create or to bind all pods of a scenario.
pub const PODS_MAX: Duration = Duration::from_secs(900);

/// Time for which the library's writes are counted. A rate is that of this window, if work is left at its end.
pub const WINDOW_MAX: Duration = Duration::from_secs(10);

/// Time for the next replica to become the leader and to bind a pod.
pub const LEADER_CHANGE_MAX: Duration = Duration::from_secs(60);

/// Time for one request to the store.
pub const CALL_MAX: Duration = Duration::from_secs(30);

/// Pause between two checks of an awaited condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Pods in one transaction. Each has a guard, and their namespace has one: together fewer than etcd's 128 operations.
pub const BATCH: usize = 100;

/// Concurrent transactions that create pods.
pub const IN_FLIGHT_MAX: usize = 8;

/// The largest number of nodes, pods or objects that the command line accepts.
pub const SIZE_MAX: u64 = 1_000_000;
