//! The program with files, values and environments as people save and type them.

mod bad_input;
mod files;
mod grpc;
mod keys;
mod starts;
mod values;
