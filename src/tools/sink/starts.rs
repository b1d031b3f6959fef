//! Remembers in which region a sink has first started, in the key `NAME/REGION` beside its position.
//!
//! Such a key without a position shows that the position was deleted. Two of them show that two regions have started the
//! sink without hearing of each other; their positions cannot show that, because one replaces the other.

use futures::TryStreamExt;
use tombolo_client::Keyspace;

use crate::Result;

/// The first starts of one sink. No name of a sink has a slash.
pub(crate) struct FirstStarts {
    keys: Keyspace,
    prefix: String,
}

impl FirstStarts {
    pub(crate) fn of(keys: &Keyspace, name: &str) -> Self {
        Self { keys: keys.clone(), prefix: format!("{name}/") }
    }

    pub(crate) async fn regions(&self) -> Result<Vec<String>> {
        let entries = self.keys.scan().prefix(self.prefix.as_str()).stream();
        let regions = entries
            .map_ok(|entry| String::from_utf8_lossy(&entry.key[self.prefix.len()..]).into_owned());
        Ok(regions.try_collect().await?)
    }

    pub(crate) async fn add(&self, region: &str) -> Result<()> {
        self.keys.put(self.key(region), "the sink has first started in this region").await?;
        Ok(())
    }

    /// Forgets all starts but the one in `kept`.
    pub(crate) async fn forget(&self, kept: Option<&str>) -> Result<()> {
        for region in self.regions().await? {
            if Some(region.as_str()) != kept {
                self.keys.delete(self.key(&region)).await?;
            }
        }
        Ok(())
    }

    fn key(&self, region: &str) -> String {
        format!("{}{region}", self.prefix)
    }
}
