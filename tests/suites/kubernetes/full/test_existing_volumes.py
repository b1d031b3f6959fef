"""The chart on data that it has not created: that of the former manifests, and a copy of another region's volumes."""

import shutil
from pathlib import Path

import pytest
import yaml

from reader import INSTALL
from support import wait_until

MANIFESTS = Path(__file__).with_name("manifests.yaml")


@pytest.fixture
def released(new_reader):
    """A reader who has prepared the first start with the manifests."""
    reader = new_reader(us="tombolo")
    reader.run("""
        tombolo cert create --cluster shop --region main:3 --user admin
        (umask 077; head -c 32 /dev/urandom | base64 > cluster.key)
        kubectl -n tombolo create secret generic tombolo-certs --from-file=certs --from-file=cluster.key
    """)
    yield reader
    reader.run("kubectl delete namespace tombolo")


def apply(reader, *, zone=None, is_first_start=False):
    """Applies the manifests, or their variants for one zone and for the first start."""
    text = MANIFESTS.read_text()
    if zone:
        for number, letter in enumerate("abc"):
            text = text.replace(f"tombolo-{number}", f"tombolo-{letter}-0")
    objects = list(yaml.safe_load_all(text))
    stateful_set = next(item for item in objects if item["kind"] == "StatefulSet")
    spec = stateful_set["spec"]
    pod = spec["template"]["spec"]
    variables = pod["containers"][0]["env"]
    if zone:
        stateful_set["metadata"]["name"] += f"-{zone}"
        spec["selector"]["matchLabels"]["zone"] = zone
        spec["template"]["metadata"]["labels"]["zone"] = zone
        pod["nodeSelector"] = {"topology.kubernetes.io/zone": f"eu-central-1{zone}"}
        # The 48 shards of the zones would overload a small machine.
        variables += [{"name": "TOMBOLO__ZONE", "value": zone}, {"name": "TOMBOLO__SHARDS", "value": "6"}]
    if zone or is_first_start:
        spec["replicas"] = 1
    if is_first_start:
        variables[:] = [variable for variable in variables if variable["name"] != "TOMBOLO__JOIN_AT"]
    file = reader.home / "manifests.yaml"
    file.write_text(yaml.safe_dump_all(objects))
    reader.run(f"""
        kubectl apply -f {file}
        kubectl -n tombolo rollout status statefulset/{stateful_set["metadata"]["name"]}
    """)


def assert_has_moved(reader):
    reader.follow("kubernetes-migrate", "Clean up")
    assert sorted(reader.pods("us")) == ["tombolo-0", "tombolo-1", "tombolo-2"]
    assert "admin.user" not in reader.run("kubectl -n tombolo get pods,secrets,configmaps -o yaml")
    reader.assert_healthy()


def test_the_chart_takes_over_the_volumes_of_the_manifests(released):
    apply(released, is_first_start=True)
    apply(released)
    released.connect("main")
    volumes = set(released.kubelet.provide_volumes().values())
    released.follow("kubernetes-migrate", "Describe the region")
    with released.keeping_a_majority("us"):
        released.follow("kubernetes-migrate", "Hand the region over")
    assert_has_moved(released)
    assert set(released.kubelet.provide_volumes().values()) == volumes


def test_the_chart_replaces_the_nodes_of_the_manifests_for_zones(released):
    apply(released, zone="a", is_first_start=True)
    for zone in "bca":
        apply(released, zone=zone)
    released.connect("main")
    released.run("tombolo cert create --region main:4-6")
    released.follow("kubernetes-migrate", "Describe the region")
    released.set_values({"zones": {"hasFeatureGate": True}})
    released.replacements["shards: 48"] = "shards: 6"
    released.follow("kubernetes-migrate", "Regions with zones")
    wait_until("the old pods have ended", lambda: len(released.pods("us")) == 3)
    assert_has_moved(released)


def test_a_copy_of_the_volumes_is_detached_in_another_namespace(new_reader):
    reader = new_reader("us", "staging")
    reader.describe()
    reader.install()
    reader.follow("kubernetes", "Uninstall")
    wait_until("the pods have ended", lambda: not reader.pods("us"))
    original, staging = reader.namespaces["us"], reader.namespaces["staging"]
    for claim in reader.api.items(f"namespaces/{original}/persistentvolumeclaims"):
        spec = {key: claim["spec"][key] for key in ("accessModes", "resources")}
        copy = {"metadata": {"name": claim["metadata"]["name"]}, "spec": spec}
        copy = reader.api.call("POST", f"namespaces/{staging}/persistentvolumeclaims", copy)
        source, target = (reader.kubelet.folder / it["metadata"]["uid"] for it in (claim, copy))
        wait_until("the volume exists", target.exists)
        shutil.copytree(source, target, dirs_exist_ok=True)
    reader.run("""
        tombolo cert create --cluster staging --region us:3 --user admin --out staging-certs
        kubectl --context staging create secret generic tombolo-keys --from-file=cluster.key \\
            --from-file=staging-certs/ca.crt $(printf -- '--from-file=%s ' staging-certs/node-*)
    """)
    settings = "--set settings.detach_as=staging --set settings.tls.domain=staging.tombolo.internal"
    reader.run(f"{INSTALL} --kube-context staging {settings} --wait")
    reader.forward("staging", 7151, 7101)
    connection = (
        "--context us -e 127.0.0.1:7151 --server-name us.staging.tombolo.internal --ca staging-certs/ca.crt "
        "--cert staging-certs/admin.user.crt --key staging-certs/admin.user.key"
    )
    assert reader.run(f"tombolo get hello -o raw {connection}").strip() == "world"
    assert "staging" in reader.run(f"tombolo ctl status {connection}")
