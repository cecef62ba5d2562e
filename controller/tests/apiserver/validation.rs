//! Validation and defaults of the built-in kinds.
