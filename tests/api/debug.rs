//! `tombolo debug zip`.
