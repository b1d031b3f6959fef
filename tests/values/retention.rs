//! TTLs and quotas of a namespace.
