//! Tests of clusters that run in the test process, with real disks and sockets. `tests/processes`
//! has the tests that need separate processes.

mod access;
mod audit;
mod backups;
mod bad_input;
mod cleanup;
mod clocks;
mod command_line;
mod conflicts;
mod copies;
mod damage;
mod data;
mod exactly_once;
mod grants;
mod large_values;
mod leaders;
mod link_status;
mod members;
mod methods;
mod metrics;
mod nodes;
mod probes;
mod regions;
mod repair;
mod repair_cost;
mod restore_as;
mod sessions;
mod stores;
mod streams;
mod support;
mod tls;
mod typed;
mod upgrades;
mod user_limits;
mod watch;
mod withdrawal;
