//! Writes many keys, for a test of something else.

use tombolo_client::{IntoBytes, Keyspace};

pub async fn put_all(
    keys: &Keyspace,
    pairs: impl IntoIterator<Item = (impl IntoBytes, impl IntoBytes)>,
) {
    let mut writer = keys.bulk_writer();
    for (key, value) in pairs {
        writer.put(key, value).await.expect("written");
    }
    writer.flush().await.expect("written");
}

pub async fn delete_all(keys: &Keyspace, names: impl IntoIterator<Item = impl IntoBytes>) {
    let mut writer = keys.bulk_writer();
    for name in names {
        writer.delete(name).await.expect("deleted");
    }
    writer.flush().await.expect("deleted");
}
