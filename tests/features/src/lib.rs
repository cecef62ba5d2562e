//! No code: the manifest gives shared dependencies the same features in every build of the workspace.
