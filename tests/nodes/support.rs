//! The support crate fails a test where it could let it pass by mistake.

use std::time::Duration;

use tombolo_testing::{Cluster, Invocation, demo_ports, sum_of, values, wait_within};

const METRICS: &str = "# TYPE tombolo_tombstones gauge\ntombolo_tombstones 1\n\
    tombolo_tombstones_blocked{peer_region=\"eu\"} 2\n\
    tombolo_tombstones_blocked{peer_region=\"ap\"} 4\n";

mod real_time {
    use super::*;

    #[test]
    fn one_process_can_run_more_tests_than_there_are_blocks_of_ports() {
        for _ in 0..100 {
            std::thread::spawn(demo_ports).join().expect("a block is free");
        }
    }

    #[test]
    fn a_metric_is_the_sum_of_the_series_with_its_whole_name() {
        assert_eq!(sum_of(METRICS, "tombolo_tombstones"), 1.0);
        assert_eq!(sum_of(METRICS, "tombolo_tombstones_blocked"), 6.0);
        assert_eq!(sum_of(METRICS, "tombolo_tombstones_blocked{peer_region=\"ap\"}"), 4.0);
        assert_eq!(sum_of(METRICS, "tombolo_session_wait_seconds_count{result=\"failed\"}"), 0.0);
    }

    #[test]
    #[should_panic = "the server has no metric"]
    fn an_unknown_metric_panics() {
        sum_of(METRICS, "tombolo_tombstone");
    }

    #[test]
    #[should_panic = "the server has no metric"]
    fn an_unknown_label_panics() {
        sum_of(METRICS, "tombolo_tombstones_blocked{region=\"ap\"}");
    }

    #[test]
    #[should_panic = "these are no metrics"]
    fn a_refused_scrape_panics() {
        sum_of("a token is required", "tombolo_tombstones");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[should_panic = "the region serves the namespace"]
    async fn a_refused_scan_panics() {
        let cluster = Cluster::start(&[("us", 1)], 1).await;
        let client = cluster.client("us").await;
        let scan = tokio::spawn(async move { values(&client, "none").await }).await;
        cluster.stop().await;
        std::panic::resume_unwind(scan.unwrap_err().into_panic());
    }

    #[tokio::test]
    #[should_panic = "timed out waiting until it returns"]
    async fn a_condition_that_hangs_times_out() {
        wait_within(Duration::from_millis(1), "it returns", std::future::pending).await;
    }

    #[test]
    fn a_command_inherits_only_the_path() {
        let variables = Invocation::of("env").run().succeeds();
        assert!(variables.starts_with("PATH=") && variables.lines().count() == 1);
    }
}
