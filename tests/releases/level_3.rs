//! What releases store from level 3 on, and no answer shows: restocks, and the catalog's home.

use tombolo_testing::wait_until;

use super::release::Release;

/// Needs running links.
pub(super) async fn is_in_force(release: &Release) {
    let eu = release.endpoint("eu");
    // Both us and eu have executed the first restock. The second has waited in eu for us.
    for (key, sale) in [("repeated", "add=-10"), ("waiting", "add=-5")] {
        let sell = ["mutate", key, sale, "-n", "restocked"];
        wait_until(&format!("`{key}` is sold out"), async || {
            release.run_at(&eu, &sell).await.is_success()
        })
        .await;
        let one_more = ["mutate", key, "add=-1", "-n", "restocked"];
        release.refuses("eu", &one_more, "COUNTER_INSUFFICIENT").await;
    }

    // The catalog's home has moved to eu and back.
    release.succeeds("us", &["ctl", "namespace", "create", "new"]).await;
}
