"""Two regions on a real API server. The folder `full` has the rest, which runs at the full size."""

import http.client
import socket
import ssl

from reader import INSTALL, UPGRADE


def http_get(reader, host, path):
    """Calls the Service of `us` under a name, as the TypeScript client does."""
    service = reader.api.call("GET", f"namespaces/{reader.namespaces['us']}/services/tombolo")
    tls = ssl.create_default_context(cafile=reader.home / "certs/ca.crt")
    tls.load_cert_chain(reader.home / "certs/admin.user.crt", reader.home / "certs/admin.user.key")
    connection = http.client.HTTPConnection(host, 7104)
    plain = socket.create_connection((service["spec"]["clusterIP"], 7104), timeout=60)
    with tls.wrap_socket(plain, server_hostname="us.shop.tombolo.internal") as connection.sock:
        connection.request("GET", path)
        return connection.getresponse().status


def test_two_regions_replicate_and_refuse_harmful_changes(new_reader):
    reader = new_reader("us", "eu")
    reader.describe()
    # With one node in `eu`, the first start takes less time.
    reader.set_values({"regions": {"eu": {"nodes": [1]}}})
    assert "lacks ca.crt" in reader.refusal(INSTALL)
    reader.run("kubectl --context us create secret generic all --from-file=certs --from-file=cluster.key")
    assert "has admin.user.key, which" in reader.refusal(f"{INSTALL} --set secret=all")
    reader.install()

    service = f"tombolo.{reader.namespaces['us']}"
    for host in "tombolo", service, f"{service}.svc", f"{service}.svc.cluster.local":
        assert http_get(reader, host, "/v1/kv/default/hello") == 200
    assert http_get(reader, "example.org", "/v1/kv/default/hello") == 403

    pods = reader.pod_ids("us")
    reader.run(f"{UPGRADE} --set create=true --wait")
    assert reader.pod_ids("us") == pods
    assert reader.api.call("GET", f"namespaces/{reader.namespaces['us']}/configmaps/tombolo-start")["data"] == {
        "START": "join"
    }
    for change, reason in [
        ("region=eu", "has the region us (number 1) of cluster shop"),
        ("shards=6", "with 3 shards, but"),
        ("nodes={1,2}", "the node in tombolo-2 still serves"),
        ("nodes={3,1,2}", "tombolo-0 runs node 1 without encryption, but the values describe node 3"),
        ("encryption.secret=any", "but the values describe node 1 with encryption"),
        ("nodes={1,2,3,4}", "lacks node-4.us.crt"),
    ]:
        assert reason in reader.refusal(f"{UPGRADE} --set '{change}'")
