//! The data commands with policies and bounded counters.

use std::process::Command;

use tombolo_proto::v1 as pb;

use crate::world::{World, held_by, held_by_all, with_home};

/// Runs a command line, and returns its exit code and its output, errors included.
async fn run(line: String) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tombolo"));
    command.env_clear().args(line.split(' ')).args(["--timeout", "60s"]);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("an exit code"), text)
}

async fn succeeds(line: String) -> String {
    let (code, text) = run(line.clone()).await;
    assert_eq!(code, 0, "{line}: {text}");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_name_the_holder_take_several_regions_and_read_globally() {
    let world = World::start().await;
    world.create("seats", pb::Rule::Lww, with_home(held_by(&["eu", "ap"]), "eu")).await;
    let [us, eu, ap] = ["us", "eu", "ap"].map(|it| world.cluster.addresses(it).remove(0));

    let (code, text) = run(format!("put 1a ada -n seats -e {us}")).await;
    assert!(code == 9 && text.contains("use -e ") && text.contains("eu="), "{code}: {text}");
    let (code, text) = run(format!("put 1a ada -n seats -e us={us}")).await;
    assert!(code == 9 && text.contains("eu=HOST:PORT"), "{code}: {text}");
    let (code, text) = run(format!("put 1a ada -n seats -e eu={us}")).await;
    assert!(code == 2 && text.contains("belongs to region `us`"), "{code}: {text}");

    succeeds(format!("put 1a ada -n seats -e us={us},eu={eu}")).await;
    for read in ["get 1a", "get 1a 1a", "scan", "dump -"] {
        let text = succeeds(format!("{read} -n seats -e {ap} --consistency global")).await;
        assert!(text.contains("ada"), "{read}: {text}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bounded_counters_are_loaded_and_dumped_but_not_deleted() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.create("stock", pb::Rule::Bounded, held_by_all()).await;
    let at = format!("-n stock -e {}", world.cluster.addresses("us")[0]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stock.jsonl").display().to_string();

    succeeds(format!("mutate lemons add=7 {at}")).await;
    succeeds(format!("mutate limes add=2 {at}")).await;
    succeeds(format!("mutate limes add=-2 {at}")).await;
    let (code, text) = run(format!("mutate lemons add=-8 {at}")).await;
    assert!(code == 4 && text.contains("COUNTER_INSUFFICIENT"), "{code}: {text}");
    assert_eq!(succeeds(format!("count {at}")).await.trim(), "2");
    succeeds(format!("dump {file} {at}")).await;

    for change in [-3, 0, 5] {
        succeeds(format!("mutate lemons add={change} {at}")).await;
        succeeds(format!("load {file} {at}")).await;
        assert_eq!(succeeds(format!("get lemons {at}")).await.trim(), "7");
    }
    world.create("copy", pb::Rule::Bounded, held_by_all()).await;
    let copy = at.replace("stock", "copy");
    succeeds(format!("load {file} {copy}")).await;
    assert_eq!(succeeds(format!("get limes {copy}")).await.trim(), "0");

    for refused in ["delete lemons", "delete --prefix l", "touch lemons --ttl 1h"] {
        let (code, text) = run(format!("{refused} {at}")).await;
        assert!(code == 4 && text.contains("TYPE_MISMATCH"), "{refused}: {code}: {text}");
    }
    assert_eq!(succeeds(format!("get lemons {at}")).await.trim(), "7");
    world.stop().await;
}
