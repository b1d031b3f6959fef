//! A second client with other settings.

use crate::client::Client;
use crate::config::ClientConfig;
use crate::error::Result;

impl Client {
    /// Connects another client, with the settings of this one after `change`: for example, with a
    /// larger limit on messages.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    pub async fn reconnect(&self, change: impl FnOnce(&mut ClientConfig)) -> Result<Self> {
        let mut config = ClientConfig::clone(&self.inner.config);
        change(&mut config);
        Self::connect(config).await
    }
}
