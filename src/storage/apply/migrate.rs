//! Executes the log entries of format 5.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, RegionId, VersionVector,
    execute::migrate::{State, execute},
    migrate::format5::decode_batch,
};

use super::Run;
use crate::StorageError;

impl Run<'_> {
    pub(super) fn execute_format_5(&mut self, payload: &Bytes) -> Result<(), StorageError> {
        self.is_format_5 = true;
        for command in decode_batch(payload.clone())? {
            execute(self, &command)?;
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
        }
        self.is_format_5 = false;
        Ok(())
    }
}

impl State for Run<'_> {
    fn start_over_keeping(
        &mut self,
        region: RegionId,
        known: &BTreeMap<NamespaceId, VersionVector>,
    ) {
        let result = self.try_start_over(known, Some(region));
        self.defer_error(result);
    }
}
