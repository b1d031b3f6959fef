//! The log of the nodes that run in a test's process.

use tracing_subscriber::EnvFilter;

/// Adds the messages that `TOMBOLO_TEST_LOG` selects to the output of the test.
pub fn start_if_wanted() {
    let Ok(directives) = std::env::var("TOMBOLO_TEST_LOG") else { return };
    let filter = EnvFilter::try_new(directives).expect("a filter in TOMBOLO_TEST_LOG");
    // Fails for all but the first node.
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
}
