//! CRDs, custom resources and YAML bodies.
