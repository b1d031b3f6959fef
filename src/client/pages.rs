//! Reads all pages of a set or map.

use crate::error::{Error, Result};
use crate::{Get, MergedResult, Value, Version};

impl Get {
    /// Like [`merged`](Self::merged), and continues until a set or map of any size is complete.
    ///
    /// The result has the context of the first page. A write with it therefore keeps the elements that
    /// were added during the read, some of which the result may lack.
    ///
    /// # Errors
    /// As any read.
    pub async fn all_elements(self) -> Result<MergedResult> {
        // The server lowers this to its largest page.
        let get = self.elements_max(u32::MAX);
        let mut result = get.clone().merged().await?;
        let all = &mut result.read;
        while !all.next_elements.is_empty() {
            let page = get.clone().elements_from(&all.next_elements).await?;
            if page.next_elements == all.next_elements {
                return Err(Error::protocol("the server returns the same page again"));
            }
            append_versions(&mut all.versions, page.versions);
            (all.token, all.partial) = (page.token, page.partial);
            all.next_elements = page.next_elements;
        }
        Ok(result)
    }
}

/// A typed value has one version for each of its types, all with the dot of its latest write.
fn append_versions(versions: &mut Vec<Version>, page: Vec<Version>) {
    let all = versions.iter().chain(&page);
    let latest = all.map(|it| (it.time, it.dot, it.origin_region.clone())).max();
    for mut version in page {
        if let Some(value) = version.typed.take() {
            version.typed =
                append(versions.iter_mut().filter_map(|it| it.typed.as_mut()).collect(), value);
            if version.typed.is_none() {
                continue;
            }
        }
        versions.push(version);
    }
    let Some(latest) = latest else { return };
    for version in versions {
        (version.time, version.dot, version.origin_region) = latest.clone();
    }
}

/// Appends a set or map to the one of `earlier` that it continues. Returns it if there is none.
fn append(earlier: Vec<&mut Value>, mut value: Value) -> Option<Value> {
    for candidate in earlier {
        match (candidate, &mut value) {
            (Value::Set(elements), Value::Set(more)) => elements.append(more),
            (Value::Map(fields), Value::Map(more)) => {
                for (name, value) in more.drain(..) {
                    // Pages are ordered by name, so only the last field can continue.
                    let same = fields.iter_mut().rev().take_while(|(last, _)| *last == name);
                    let rest = append(same.map(|(_, value)| value).collect(), value);
                    fields.extend(rest.map(|value| (name, value)));
                }
            }
            _ => continue,
        }
        return None;
    }
    Some(value)
}
