//! Writes, lists, events, and several servers on one store.
