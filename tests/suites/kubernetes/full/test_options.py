"""Zones, encryption and backups."""

import collections
import json
import socket

from support import background, wait_until

# The tests' Kubernetes is older than 1.35.
FEATURE_GATE = {"zones": {"hasFeatureGate": True}}


def test_zones_get_equal_shares(new_reader):
    reader = new_reader("us")
    reader.describe()
    reader.set_values(FEATURE_GATE)
    reader.install()
    with reader.keeping_a_majority("us"):
        reader.follow("kubernetes-zones", "Turn zones on")
    reader.run("tombolo cert create --region us:4-6")
    reader.follow("kubernetes-certificates", "Update the Secret")
    reader.set_values({"nodes": [1, 2, 3, 4, 5, 6]})
    reader.apply()
    zones = [line.split()[1] for line in reader.run("tombolo ctl placement status --wait").splitlines()[-6:]]
    assert collections.Counter(zones) == {"eu-central-1a": 2, "eu-central-1b": 2, "eu-central-1c": 2}
    reader.run("tombolo ctl node safe-to-stop --zone eu-central-1a --wait")


def test_a_new_region_is_encrypted_and_changes_its_key(new_reader):
    reader = new_reader("us")
    reader.describe()
    reader.follow("kubernetes-encryption", "Create the key")
    reader.install()
    reader.follow("kubernetes-encryption", "In a new region")
    old_key = reader.run("tombolo ctl encryption status").splitlines()[1].split()[2]
    reader.follow("kubernetes-encryption", "Change the key")
    wait_until("no node has the old key", lambda: old_key not in reader.run("tombolo ctl encryption reload"))
    reader.assert_healthy()


def test_a_running_region_is_encrypted_node_by_node(new_reader):
    reader = new_reader("us")
    reader.describe()
    reader.install()
    reader.follow("kubernetes-encryption", "Create the key")
    with reader.keeping_a_majority("us"):
        reader.follow("kubernetes-encryption", "In a running region")
        reader.follow("kubernetes-nodes", "Replace a lost volume")
    rows = [line.split()[:2] for line in reader.run("tombolo ctl encryption status").splitlines()[1:4]]
    assert rows == [["2", "no"], ["3", "no"], ["6", "yes"]]


def test_backups_have_their_own_identity(new_reader, tmp_path):
    reader = new_reader("us")
    reader.describe()
    reader.install()
    (tmp_path / "store/bucket").mkdir(parents=True)
    variables = (
        "AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test AWS_ENDPOINT=http://127.0.0.1:9000 AWS_ALLOW_HTTP=true"
    )
    (reader.home / "backup.env").write_text(variables.replace(" ", "\n"))
    store = ["rclone", "serve", "s3", tmp_path / "store", "--addr=127.0.0.1:9000", "--auth-key=test,test"]
    with background(tmp_path / "store.log", *store) as is_running:
        wait_until("the store runs", lambda: is_running() and not socket.create_connection(("127.0.0.1", 9000)).close())
        reader.follow("kubernetes-backups", "Steps")
        assert "can be restored" in reader.run(f"{variables} tombolo backup verify s3://bucket/tombolo")

        reader.follow("kubernetes-backups", "Back up continuously")
        wait_until("the follower reports", lambda: "RESTORABLE UNTIL" in reader.run("tombolo backup status"))
        restore = f"{variables} tombolo backup restore s3://bucket/tombolo --at 10s -n default --as earlier --yes"
        wait_until("a time can be restored", lambda: reader.attempt(restore).returncode == 0)
        assert reader.run("tombolo get -n earlier hello -o raw").strip() == "world"

    known = {file.read_bytes(): file.name for file in reader.home.glob("**/*.key")}
    given = {
        pod.meta["labels"]["app"]: {known.get(file.read_bytes()) for file in pod.folder.glob("*/*.key")}
        for pod in reader.kubelet.pods.values()
        if "app" in pod.meta["labels"]
    }
    assert given == {
        "tombolo": {"cluster.key", "node-1.us.key", "node-2.us.key", "node-3.us.key"},
        "tombolo-backup": {"backup.user.key"},
        "tombolo-backup-follow": {"backup.user.key"},
    }

    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claims = f"namespaces/{reader.namespaces['us']}/persistentvolumeclaims"
    volume = reader.api.call("POST", claims, {"metadata": {"name": "backups"}, "spec": claim})["metadata"]["uid"]
    daily = {"destination": "/backups", "volumeClaim": "backups", "follow": False, "schedule": "0 3 * * *"}
    reader.set_values({"regions": {"us": {"backup": daily}}})
    reader.apply()
    reader.run("kubectl --context us create job --from=cronjob/tombolo-backup second")
    reader.run("kubectl --context us wait --for=condition=complete job/second --timeout=4m")
    assert json.loads(reader.run(f"tombolo backup list {reader.kubelet.folder / volume}"))["region"] == "us"
