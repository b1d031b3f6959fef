"""What the chart makes of values, without a cluster."""

import json
import re
import subprocess

import pytest
import yaml

from reader import merged
from support import PROGRAM, ROOT, run

CHART = ROOT / "packaging/helm/tombolo"
VALUES = {
    "cluster": "shop",
    "region": "us",
    "image": {"repository": "tombolo"},
    "links": {"sourceRanges": ["192.0.2.0/24"]},
    "regions": {
        "us": {"number": 1, "linkDomain": "us.example.com"},
        "eu": {"number": 2, "linkAddresses": ["192.0.2.1:7103"]},
    },
}


def template(change):
    command = ["helm", "template", "any", CHART, "--namespace", "2027", "--kube-version", "1.34.0", "-f", "-"]
    return subprocess.run(command, input=json.dumps(merged(VALUES, change)), capture_output=True, text=True)


def render(**change):
    result = template(change)
    assert result.returncode == 0, result.stderr
    objects = filter(None, yaml.load_all(result.stdout, yaml.CSafeLoader))
    return {(it["kind"], it["metadata"]["name"]): it for it in objects}


def pod_template(**change):
    return render(**change)["StatefulSet", "tombolo"]["spec"]["template"]


def test_the_chart_has_the_version_and_the_user_of_the_image():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == run(PROGRAM, "version").split()[1]
    user = pod_template()["spec"]["securityContext"]
    assert f"USER {user['runAsUser']}:{user['fsGroup']}\n" in (ROOT / "packaging/Containerfile").read_text()


def test_the_reference_lists_every_value():
    names = set()
    for name, value in yaml.safe_load((CHART / "values.yaml").read_text()).items():
        is_group = isinstance(value, dict) and value and name not in ("resources", "podSecurityContext")
        names |= {f"{name}.{inner}" for inner in value} if is_group else {name}
    cells = re.findall(r"^\| (`.*?) \|", (ROOT / "docs/reference/helm.md").read_text(), re.M)
    assert names - set(re.findall(r"`([\w.]+)`", " ".join(cells))) == set()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"cluster": ""}, "cluster: is missing"),
        ({"region": "ap"}, "add --set region=NAME with one of [eu us]"),
        ({"image": {"repository": ""}}, "image.repository: is missing"),
        ({"replicas": 5}, "'replicas' not allowed"),
        ({"regions": {"us": {"storage": {"sise": "1Gi"}}}}, "'sise' not allowed"),
        ({"nodes": [1, 2, 2]}, "/nodes"),
        ({"nodes": [2, 3, 4], "create": True}, "only node 1 creates"),
        ({"regions": {"eu": {"number": 1}}}, "eu and us both have the number 1"),
        ({"regions": {"ap": {"number": 3}}}, "regions.ap: other regions cannot reach it"),
        ({"regions": {"ap": {"number": 3, "linkDomain": "us.example.com"}}}, "both have tombolo-0.us.example.com"),
        ({"settings": {"tls": {"key": "other.key"}}}, "the chart decides `tls.key`"),
        ({"backup": {"destination": "/backups"}}, "volumeClaim"),
        ({"backup": {"follow": True}}, "region us has no backup.destination"),
        ({"backup": {"destination": "s3://bucket", "schedule": ""}}, "set backup.schedule or backup.follow"),
        ({"backup": {"keepFor": "7"}}, "/backup/keepFor"),
        ({"backup": {"destination": "s3://bucket"}, "encryption": {"secret": "key"}}, "backup.encryptTo"),
        ({"links": {"sourceRanges": []}}, "links.sourceRanges"),
        ({"clients": {"type": "LoadBalancer"}}, "clients.sourceRanges"),
        ({"zones": {"enabled": True}}, "from Kubernetes 1.35 on"),
    ],
)
def test_wrong_values_are_named(change, message):
    result = template(change)
    assert result.returncode != 0
    assert message in result.stderr


def test_settings_reach_the_server_and_a_region_overrides_them(tmp_path):
    settings = {"watch": {"history_bytes": 268435456}, "raft.lease_reads": True, "drain": {"initial_wait": "1s"}}
    own = {"settings": {"raft": {"lease_reads": False}}}
    files = render(settings=settings, regions={"us": own})["ConfigMap", "tombolo-config"]["data"]
    assert sorted(files) == [f"tombolo-{index}.join.toml" for index in range(3)]
    for name, text in files.items():
        (tmp_path / name).write_text(text)
        shown = run(PROGRAM, "config", "show", "--config", tmp_path / name).splitlines()
        assert {
            "watch.history_bytes = 268435456",
            "raft.lease_reads = false",
            'drain.initial_wait = "1s"',
            'join_at = "tombolo-join.2027.svc:7102"',
            'link = ["192.0.2.1:7103"]',
        } <= set(shown)


def test_pods_restart_for_their_settings_but_not_for_their_neighbors():
    before = pod_template()
    assert pod_template(settings={"log.filter": "debug"}) != before
    assert pod_template(regions={"eu": {"linkAddresses": ["192.0.2.2:7103"]}}) != before
    assert pod_template(nodes=[1, 4, 3, 5], create=True, backup={"destination": "s3://bucket"}) == before


def test_one_follower_runs_with_the_destination_and_the_keys_of_the_job():
    job, follower = ("CronJob", "tombolo-backup"), ("Deployment", "tombolo-backup-follow")
    backup = {"destination": "/backups", "volumeClaim": "backups", "encryptTo": ["age1a"], "environmentSecret": "s3"}
    assert render(backup=backup).keys() & {job, follower} == {job}
    own = {"backup": {"follow": True, "schedule": ""}}
    assert render(backup=backup, regions={"us": own}).keys() & {job, follower} == {follower}

    objects = render(backup=backup | {"follow": True, "keepFor": "30d"})
    deployment = objects[follower]["spec"]
    assert (deployment["replicas"], deployment["strategy"]) == (1, {"type": "Recreate"})
    daily, continuous = (it["template"]["spec"] for it in (objects[job]["spec"]["jobTemplate"]["spec"], deployment))
    create, follow = (pod["containers"][0].pop("args") for pod in (daily, continuous))
    assert create[:5] == ["backup", "create", "/backups", "--keep=7", "--encrypt-to=age1a"]
    assert follow == ["backup", "follow", "/backups", "--keep-for=30d", "--interval=3s", *create[4:]]
    del daily["restartPolicy"], continuous["terminationGracePeriodSeconds"]
    assert continuous == daily


def test_encrypted_nodes_are_backed_up_with_a_key_or_with_consent():
    for backup, flag in [
        ({"encryptTo": ["age1a"]}, "--encrypt-to=age1a"),
        ({"acceptUnencrypted": True}, "--accept=exposure"),
    ]:
        objects = render(backup=backup | {"destination": "s3://bucket"}, encryption={"secret": "key"})
        pod = objects["CronJob", "tombolo-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        assert pod["containers"][0]["args"][4] == flag


def test_only_load_balancers_need_source_ranges():
    assert render()["Service", "tombolo-0"]["spec"]["loadBalancerSourceRanges"] == ["192.0.2.0/24"]
    assert (
        render(links={"type": "ClusterIP", "sourceRanges": []})["Service", "tombolo-0"]["spec"]["type"] == "ClusterIP"
    )


def test_the_alerts_and_dashboards_are_those_of_the_package():
    objects = render(monitoring={"enabled": True, "dashboards": True})
    folder = ROOT / "packaging/monitoring"
    assert objects["PrometheusRule", "tombolo"]["spec"] == yaml.safe_load((folder / "alerts.yml").read_text())
    dashboards = {f"tombolo-{file.name}": file.read_text() for file in (folder / "dashboards").iterdir()}
    assert objects["ConfigMap", "tombolo-dashboards"]["data"] == dashboards
    own = {"monitoring": {"rules": False}}
    assert ("PrometheusRule", "tombolo") not in render(monitoring={"enabled": True}, regions={"us": own})
