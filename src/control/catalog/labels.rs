//! Writes the labels of regions. They only validate policies, and never move data.

use tokio::time::Instant;
use tombolo_core::{
    catalog::RegionLabels,
    members::DecisionError,
    policy::{Labels, check_labels},
};

use super::{
    CatalogError, CatalogWriter, put,
    versions::{ATTEMPTS, invalid},
};

impl CatalogWriter {
    /// Sets and removes labels of a region, and returns all that it then has. Only the catalog's home
    /// can do so.
    ///
    /// # Errors
    /// Also if the region holds a namespace that requires a label which it would lose.
    pub async fn label_region(
        &self,
        name: &str,
        (set, remove): (&Labels, &[String]),
        validate_only: bool,
        deadline: Instant,
    ) -> Result<Labels, CatalogError> {
        self.await_home(deadline).await?;
        check_labels(set).map_err(DecisionError::Invalid)?;
        if let Some(label) = remove.iter().find(|label| set.contains_key(*label)) {
            let text = format!("label `{label}` is both set and removed");
            return Err(DecisionError::Invalid(text).into());
        }
        let _serialized = self.changes.lock().await;
        for _ in 0..ATTEMPTS {
            let basis = self.read_home_basis(deadline).await?;
            let region = basis.regions.iter().find(|region| region.name == name);
            let region = region.ok_or_else(|| DecisionError::NoRegion(name.to_owned()))?.id;
            let present = basis.view.labels.get(&region).cloned().unwrap_or_default();
            let mut labels = present.clone();
            labels.retain(|label, _| !remove.contains(label));
            labels.extend(set.clone());
            check_labels(&labels).map_err(DecisionError::Invalid)?;
            for namespace in self.shards.catalog().current().iter() {
                let Some(listed) = basis.view.namespaces.get(&namespace.id) else { continue };
                let version = &listed.policy.version;
                let mut required = version.settings.require.iter();
                if version.holds(region)
                    && let Some((label, value)) = required.find(|it| labels.get(it.0) != Some(it.1))
                {
                    return Err(invalid(format!(
                        "region `{name}` holds namespace `{}`, which requires the label \
                         {label}={value}; change its policy first",
                        namespace.name
                    )));
                }
            }
            if validate_only || labels == present {
                return Ok(labels);
            }
            let entry = RegionLabels { region, labels };
            let operations = vec![put(RegionLabels::catalog_key(region), entry.to_bytes())];
            if self.commit_on(&basis, Vec::new(), operations, deadline).await? {
                return Ok(entry.labels);
            }
        }
        Err(CatalogError::Overloaded)
    }
}
