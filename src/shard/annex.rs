//! Changes the annex of a namespace ([`tombolo_core::annex`]).

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Command, NamespaceId,
    annex::{AnnexChange, AnnexEntry, AnnexKey, ChangeAnnex},
    policy::Refusal,
};
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard};

impl Shard {
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn change_annex(
        &self,
        namespace: NamespaceId,
        change: AnnexChange,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let command = ChangeAnnex { namespace, local: self.actor(), change };
        let command = Command::ChangeAnnex(Box::new(command));
        // After an erasure, not even the Raft log may have the command.
        while self.policies().stage_of(namespace).takes_repairs() {
            match self.propose(&command, deadline).await {
                Err(ShardError::Overloaded { .. }) if Instant::now() < deadline => {}
                result => return result.map(drop),
            }
            self.pause(deadline).await;
        }
        Ok(())
    }

    /// Stores whether the shard has lost nothing when it begins `incarnation`. Its namespaces with a policy are
    /// compared with a holder's only afterwards, possibly by another leader.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn note_intact(
        &self,
        incarnation: u32,
        is_intact: bool,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        // After its split, the catalog's shard has no such namespaces, and takes no such command.
        if !self.is_sealed() && is_intact != self.was_intact(incarnation).await? {
            let note = AnnexChange::NoteIntact(is_intact.then_some(incarnation));
            self.change_annex(NamespaceId::CATALOG, note, deadline).await?;
        }
        Ok(())
    }

    /// Reads what [`note_intact`](Self::note_intact) has stored.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub async fn was_intact(&self, incarnation: u32) -> Result<bool, ShardError> {
        let store = self.store().clone();
        let entry = blocking(move || store.annex(NamespaceId::CATALOG, AnnexKey::Intact)).await?;
        Ok(entry == Some(AnnexEntry::Intact(incarnation)))
    }

    /// The secret of a namespace in this region. If it has none, it gets `fresh`.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn secret(
        &self,
        namespace: NamespaceId,
        fresh: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, ShardError> {
        if let Some(secret) = self.stored_secret(namespace).await? {
            return Ok(secret);
        }
        self.change_annex(namespace, AnnexChange::CreateSecret(fresh), deadline).await?;
        let secret = self.stored_secret(namespace).await?;
        secret.ok_or_else(|| self.policies().refused(namespace, Refusal::Seeding))
    }

    async fn stored_secret(&self, namespace: NamespaceId) -> Result<Option<Bytes>, ShardError> {
        let store = self.store().clone();
        let entry = blocking(move || store.annex(namespace, AnnexKey::Secret)).await?;
        self.check_unsealed(namespace)?;
        self.check_open()?;
        self.policies().check_held(namespace)?;
        Ok(if let Some(AnnexEntry::Secret(secret)) = entry { Some(secret) } else { None })
    }
}
