//! Authentication, tokens and RBAC.
