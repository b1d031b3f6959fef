//! The data commands with policies and bounded counters.

use tombolo_proto::v1 as pb;
use tombolo_testing::{
    Invocation, tombolo,
    world::{World, held_by, held_by_all, with_home},
};

fn run(line: &str) -> Invocation {
    tombolo(line).arg("--timeout=45s")
}

async fn succeeds(line: String) -> String {
    run(&line).await.succeeds()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_name_the_holder_take_several_regions_and_read_globally() {
    let world = World::start().await;
    world.create("seats", pb::Rule::Lww, with_home(held_by(&["eu", "ap"]), "eu")).await;
    let [us, eu, ap] = ["us", "eu", "ap"].map(|it| world.cluster.addresses(it).remove(0));

    let text = run(&format!("put 1a ada -n seats -e {us}")).await.fails(9, "use -e ");
    assert!(text.contains("eu="), "{text}");
    run(&format!("put 1a ada -n seats -e us={us}")).await.fails(9, "eu=HOST:PORT");
    run(&format!("put 1a ada -n seats -e eu={us}")).await.fails(2, "belongs to region `us`");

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
    run(&format!("mutate lemons add=-8 {at}")).await.fails(4, "COUNTER_INSUFFICIENT");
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
        run(&format!("{refused} {at}")).await.fails(4, "TYPE_MISMATCH");
    }
    assert_eq!(succeeds(format!("get lemons {at}")).await.trim(), "7");
    world.stop().await;
}
