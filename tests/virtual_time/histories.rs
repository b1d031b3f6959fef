//! The fault harness in virtual time (`jepsen/README.md`).

use tombolo_testing::{Invocation, program, seed, sized};

fn harness(line: &str) -> String {
    let out = tempfile::tempdir().unwrap();
    let harness = Invocation::of(program().with_file_name("jepsen")).words(line);
    harness.arg("--out").arg(out.path()).run_without_limit().succeeds()
}

#[test]
fn generated_histories_are_valid_and_replay() {
    // The seed 2 has three nodes with TLS and encrypted files. The seed 1 has three regions.
    let (first, runs) = sized((seed() + 1, 1), (seed(), 10));
    let size = sized("--light", "");
    let printed =
        harness(&format!("generate --seed {first} --runs {runs} --keep-whole --twice {size}"));
    assert!(printed.contains(&format!("valid: {runs} runs")), "{printed}");
}

mod slow {
    use super::*;

    #[test]
    fn a_region_returns_from_images_with_half_finished_commits() {
        let selection = "--recoveries --with old-images --max-nodes 2 --light";
        let printed = harness(&format!("generate --seed {} --keep-whole {selection}", seed()));
        assert!(printed.contains("endangered_commits: "), "{printed}");
    }

    #[test]
    fn a_backlog_crosses_limited_links() {
        let selection = "--limited-links --max-nodes 2 --light";
        let printed = harness(&format!("generate --seed {} --keep-whole {selection}", seed()));
        assert!(printed.contains("bytes are visible"), "{printed}");
    }

    #[test]
    fn a_nemesis_with_tls_replays() {
        let plan = "--workload register --nemesis new-root --regions 1 --secs 5";
        let printed = harness(&format!("run --network virtual --twice --seed {} {plan}", seed()));
        assert!(printed.contains("1 of 1 faults proven"), "{printed}");
    }
}
