//! Tests of namespace policies, on clusters that run in the test process. A number in the documentation
//! of a test is that of a history in the design of policies.

mod backups;
mod bounded;
mod catalog;
mod clients;
mod erased_keys;
mod erasure;
mod erasure_cost;
mod homes;
mod images;
mod isolation;
mod late_writes;
mod locks;
mod residency;
mod tenants;
mod versions;
