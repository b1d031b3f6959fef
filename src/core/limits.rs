//! The sizes that no configuration can exceed. All follow from that of a log entry.

/// Maximum size of an entry of the Raft log. Every write is one entry, in every region.
pub const ENTRY_BYTES_MAX: usize = 16 << 20;
/// Room in a log entry for everything except its request.
pub const ENTRY_OVERHEAD_BYTES: usize = 64 << 10;
/// The largest request, whatever `limits.max_message_bytes` says.
pub const MESSAGE_BYTES_MAX: usize = ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES;
/// Room in a request for everything except its value: key, context and framing.
pub const MESSAGE_OVERHEAD_BYTES: usize = 64 << 10;
/// The highest `limits.max_value_bytes`.
pub const VALUE_BYTES_MAX: usize = MESSAGE_BYTES_MAX - MESSAGE_OVERHEAD_BYTES;
/// The size up to which messages carry the concurrent values of a key together: the largest values of
/// twelve regions.
pub const RECORD_BYTES_MAX: usize = 12 * ENTRY_BYTES_MAX;
