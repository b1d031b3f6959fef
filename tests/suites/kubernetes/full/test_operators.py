"""cert-manager and the Prometheus Operator. The API server checks their objects, and the tests do their work."""

import base64
import json
import re
import urllib.parse
import urllib.request

import pytest
import yaml

from reader import UPGRADE
from support import TOOLS, background, wait_until


@pytest.fixture(scope="module", autouse=True)
def schemas(api):
    files = [TOOLS / f"cert-manager/deploy/crds/cert-manager.io_{it}.yaml" for it in ("certificates", "issuers")]
    folder = TOOLS / "prometheus-operator/example/prometheus-operator-crd"
    files += [folder / f"monitoring.coreos.com_{it}.yaml" for it in ("podmonitors", "prometheusrules")]
    for file in files:
        schema = yaml.load(file.read_text(), yaml.CSafeLoader)
        api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", schema)


def get(reader, what):
    return json.loads(reader.run(f"kubectl --context us get {what} -o json"))


def secret_file(reader, name, key):
    file = reader.home / f"{name}.{key}"
    file.write_bytes(base64.b64decode(get(reader, f"secret {name}")["data"][key]))
    return str(file)


def issue_certificates(reader):
    for spec in (it["spec"] for it in get(reader, "certificates")["items"]):
        authority = get(reader, f"issuer {spec['issuerRef']['name']}")["spec"]["ca"]["secretName"]
        ca, ca_key = (secret_file(reader, authority, it) for it in ("tls.crt", "tls.key"))
        names = ",".join(f"DNS:{it}" for it in spec["dnsNames"])
        usages = ",".join(it.replace(" auth", "Auth") for it in spec["usages"] if it.endswith(" auth"))
        reader.run(f"""
            openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj / -keyout tls.key |
                openssl x509 -req -CA {ca} -CAkey {ca_key} -days 90 -out tls.crt \
                    -extfile <(printf '%s\\n' extendedKeyUsage={usages} subjectAltName=critical,{names})
            cat {ca} >> tls.crt
            kubectl create secret tls {spec["secretName"]} --cert=tls.crt --key=tls.key --dry-run=client -o json |
                kubectl --context us apply -f -
        """)


def test_cert_manager_supplies_nodes_and_backups(new_reader):
    reader = new_reader("us")
    reader.describe()
    reader.install()
    reader.follow("kubernetes-certificates", "Use cert-manager", without_links=True)
    with reader.keeping_a_majority("us"):
        reader.run(UPGRADE)
        issue_certificates(reader)
        reader.run("rm certs/node-*; touch certs/node-1.us.crt")
        reader.follow("kubernetes-certificates", "Update the Secret")
        reader.apply()
    reader.assert_healthy()

    reader.run("""
        tombolo ctl access role create backups backup
        tombolo ctl access user create backup --role backups
        kubectl --context us create secret tls users-ca \
            --cert=<(openssl x509 -in certs/authority/users.pem) --key=<(openssl pkey -in certs/authority/users.pem)
        kubectl --context us get issuer tombolo -o yaml | sed 's/ame: tombolo/ame: users/' | kubectl create -f -
    """)
    backup = {"destination": "/to", "volumeClaim": "to", "encryptTo": ["age1example"], "serviceAccountName": "default"}
    reader.set_values({"backup": backup, "certManager": {"backupIssuerRef": {"name": "users"}}})
    pods, served = reader.pod_ids("us"), reader.run("tombolo cert show 127.0.0.1:7111 -o raw")
    reader.apply()
    issue_certificates(reader)
    cert, key = (secret_file(reader, "tombolo-backup-tls", it) for it in ("tls.crt", "tls.key"))
    assert "user `backup`" in reader.run(f"tombolo ctl access check backup --cert {cert} --key {key}")
    wait_until("the renewal is loaded", lambda: reader.run("tombolo cert show 127.0.0.1:7111 -o raw") != served)
    assert reader.pod_ids("us") == pods


def scrape_config(reader):
    monitor = get(reader, "podmonitors --selector release=prometheus")["items"][0]["spec"]
    (endpoint,) = monitor["podMetricsEndpoints"]
    selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
    targets = [
        {
            "targets": [f"{pod['status']['podIP']}:{port['containerPort']}"],
            "labels": {"__meta_kubernetes_pod_name": pod["metadata"]["name"]},
        }
        for pod in get(reader, f"pods --selector {selector}")["items"]
        for port in pod["spec"]["containers"][0]["ports"]
        if port["name"] == endpoint["port"]
    ]
    tls = endpoint["tlsConfig"]
    return {
        "job_name": "podMonitor",
        "scrape_interval": "2s",
        "scheme": endpoint["scheme"],
        "metrics_path": endpoint["path"],
        "authorization": {"credentials_file": secret_file(reader, **endpoint["authorization"]["credentials"])},
        "tls_config": {"ca_file": secret_file(reader, **tls["ca"]["secret"]), "server_name": tls["serverName"]},
        "static_configs": targets,
        "relabel_configs": [
            {re.sub("([A-Z])", r"_\1", name).lower(): value for name, value in rule.items()}
            for rule in endpoint["relabelings"]
        ],
    }


def test_prometheus_scrapes_every_node_with_the_labels_of_the_alerts(new_reader):
    reader = new_reader("us")
    reader.describe()
    reader.install()
    reader.follow("kubernetes-monitoring", "Steps")
    rules = get(reader, "prometheusrules --selector release=prometheus")["items"][0]["spec"]
    (reader.home / "rules.yml").write_text(yaml.safe_dump(rules))
    config = {"rule_files": ["rules.yml"], "scrape_configs": [scrape_config(reader)]}
    (reader.home / "prometheus.yml").write_text(yaml.safe_dump(config))

    def answering():
        query = urllib.parse.quote('up{job=~"tombolo.*", cluster="shop", region="us"} == 1')
        with urllib.request.urlopen(f"http://127.0.0.1:9090/api/v1/query?query={query}") as response:
            return {it["metric"]["node"] for it in json.load(response)["data"]["result"]}

    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", "--web.listen-address=127.0.0.1:9090"]
    with background(reader.home / "prometheus.log", "prometheus", *options, cwd=reader.home) as is_running:
        wait_until("all nodes answer", lambda: is_running() and answering() == {"us-1", "us-2", "us-3"})
