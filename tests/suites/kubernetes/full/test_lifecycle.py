"""Installing, changing and uninstalling regions."""

import time

from network import is_ready
from reader import INSTALL, UPGRADE
from support import wait_until

# kubectl can wait forever for an object that is created again at once under the same name.
NO_WAIT = "--wait=false"


def assert_replicates(reader, source, target):
    # Enough keys for every shard.
    keys = f"printf '%s\\tvalue\\n' {time.time_ns()}-{{1..30}}"
    reader.run(f"{keys} | tombolo load - --format tsv --context {source}")
    reader.run(f"tombolo ctl verify {source} {target}")
    assert reader.run(f"tombolo count --context {source}") == reader.run(f"tombolo count --context {target}")


def test_three_regions_take_one_installation_each(new_reader):
    reader = new_reader("us", "eu", "ap")
    reader.describe()
    reader.install()
    reader.run("tombolo put everywhere yes --ack-regions 2")
    reader.assert_healthy()


def test_a_region_is_added_later(new_reader):
    reader = new_reader("us", "sa")
    reader.describe()
    reader.set_values({"regions": {"us": {"linkDomain": None}}})
    reader.install()
    reader.set_values({"regions": {"us": {"linkDomain": "us.example.com"}}})
    reader.apply()
    reader.follow("kubernetes-regions", "Steps")
    reader.forward("sa", 7141, 7101)
    in_sa = "--context us -e 127.0.0.1:7141 --server-name sa.shop.tombolo.internal"
    assert reader.run(f"tombolo get hello -o raw {in_sa}").strip() == "world"
    reader.run(f"tombolo put reply yes --ack-regions 1 {in_sa}")
    reader.assert_healthy()


def test_pods_restart_in_turn_and_data_outlasts_the_release(new_reader):
    reader = new_reader("us")
    reader.describe()
    assert "lacks ca.crt" in reader.refusal(INSTALL)
    reader.run("kubectl --context us create secret generic ca --from-file=certs/ca.crt --from-file=cluster.key")
    assert "add --set create=true" in reader.refusal(f"{INSTALL} --set secret=ca,certManager.issuerRef.name=any")
    reader.install()

    before = reader.pod_ids("us")
    reader.set_values({"settings": {"limits": {"max_value_bytes": 100}}})
    with reader.keeping_a_majority("us"):
        reader.apply()
    assert not reader.pod_ids("us") & before
    assert "100" in reader.refusal(f"tombolo put large {'x' * 101}")

    # The server refuses this setting, so the last pod fails. The others keep running until it is corrected.
    with reader.keeping_a_majority("us"):
        reader.refusal(f"{UPGRADE} --set settings.shard=1 --wait --timeout 5s")
        wait_until("the pod says why", lambda: "did you mean `shards`" in reader.log("us", "tombolo-2"))
        reader.apply()

    before = reader.pod_ids("us")
    reader.run("kubectl --context us delete statefulset tombolo --cascade=orphan")
    reader.set_values({"storage": {"size": "30Gi"}})
    reader.apply()
    assert reader.pod_ids("us") == before

    reader.follow("kubernetes", "Uninstall")
    wait_until("the pods have ended", lambda: not reader.pods("us"))
    reader.run(f"{INSTALL} --set create=true --wait")
    reader.assert_healthy()


def test_lost_volumes_never_start_a_second_region(new_reader):
    reader = new_reader("us")
    reader.describe()
    reader.install()
    # The rollback brings back the release that was allowed to create the region.
    reader.apply()
    reader.run("helm rollback tombolo 1 --kube-context us --wait")
    logged, before = len(reader.log("us", "tombolo-0")), reader.pod_ids("us")
    reader.run(f"kubectl --context us delete pvc,pod --selector app=tombolo {NO_WAIT}")
    wait_until("all pods are new", lambda: len(reader.pod_ids("us") - before) == 3)
    wait_until("node 1 tries to join", lambda: "cannot join yet" in reader.log("us", "tombolo-0")[logged:])
    assert not any(map(is_ready, reader.pods("us").values()))

    reader.follow("kubernetes", "Uninstall")
    reader.run("kubectl --context us delete pvc --selector app=tombolo")
    assert "its volumes are gone" in reader.refusal(f"{INSTALL} --set create=true")


def test_nodes_are_added_removed_and_replaced(new_reader):
    reader = new_reader("us", "eu")
    reader.describe()
    reader.set_values({"regions": {"eu": {"nodes": [1]}}})
    reader.install()
    first = reader.pod_ids("us")
    reader.follow("kubernetes-nodes", "Add nodes")
    assert_replicates(reader, "us", "eu")
    reader.follow("kubernetes-nodes", "Remove nodes")
    assert reader.pod_ids("us") == first

    reader.run(f"kubectl --context us delete pvc/data-tombolo-0 pod/tombolo-0 {NO_WAIT}")
    wait_until("the number is refused", lambda: "was used before" in reader.log("us", "tombolo-0"))
    assert "tombolo-0 is not ready" in reader.refusal(f"{UPGRADE} --set settings.log.filter=info")
    reader.follow("kubernetes-nodes", "Replace a lost volume")
    assert len(reader.pod_ids("us") & first) == 2
    assert_replicates(reader, "us", "eu")

    reader.follow("kubernetes-nodes", "Replace all volumes")
    assert reader.run("tombolo get hello -o raw").strip() == "world"
    assert_replicates(reader, "us", "eu")
