//! Two of three machines are lost, and the third one continues with two new ones.
//!
//! The cluster has a second region, so the runbook's step for other regions is necessary.

use anyhow::Context as _;

use super::{Node, PAUSE, Rehearsal, free_ports, verify};

impl Rehearsal<'_> {
    pub(super) async fn lose_majority(&mut self) -> anyhow::Result<String> {
        self.start_three().await?;
        let survivor = self.nodes.get("a").context("a node")?.client();
        let other = self.add_region_eu(&survivor).await?;
        let load = self.load(&["a", "b", "c"]).await?;
        self.kill("c", "a machine is lost").await?;
        // Every write that is acknowledged from now on needs the survivor.
        tokio::time::sleep(PAUSE).await;
        self.kill("b", "another one is lost").await?;
        if !self.skips_repair {
            self.recover_majority(&survivor, &other).await?;
        }
        verify(&self.keys(&["a"]).await?, load).await
    }

    /// The steps of the runbook. The arguments are the addresses of the surviving node, and of the other region.
    async fn recover_majority(&mut self, survivor: &str, other: &str) -> anyhow::Result<()> {
        let place = self.root.join("backups").display().to_string();
        self.run_at(survivor, &["backup", "create", &place, "--from-survivors"]).await?;
        for flag in ["--dry-run", "--yes"] {
            self.run_at(survivor, &["ctl", "shards", "recover", "--lost", "2,3", flag]).await?;
        }
        self.run_at(other, &["ctl", "region", "recover", "main", "--wait"]).await?;
        self.run_at(survivor, &["put", "recovery-check", "ok", "--ttl", "1m"]).await?;
        for name in ["d", "e"] {
            self.start(name, free_ports(1)?, Some("a")).await?;
        }
        self.run_at(survivor, &["ctl", "region", "incomplete-commits"]).await?;
        self.run_at(survivor, &["ctl", "node", "safe-to-stop", "1", "--wait"]).await?;
        self.run_at(survivor, &["ctl", "node", "list"]).await
    }

    /// Adds a region of one node to the cluster of node `a`, whose address is `home`. Returns the region's address.
    async fn add_region_eu(&mut self, home: &str) -> anyhow::Result<String> {
        let first = self.nodes.get("a").context("a node")?;
        let cluster: toml::Table =
            std::fs::read_to_string(first.data_dir.join("cluster.toml"))?.parse()?;
        let port = free_ports(1)?;
        let link = |port: u16| format!("127.0.0.1:{}", port + 2);
        let mut addresses = String::new();
        for (name, port) in ["client", "raft", "link", "http"].into_iter().zip(port..) {
            addresses = format!("{addresses}{name} = \"127.0.0.1:{port}\"\n");
        }
        let config = format!(
            "cluster_id = {}\ncluster_key = {}\nregion = \"eu\"\nnode_id = 1\njoin = true\n\
             [listen]\n{addresses}[[nodes]]\nid = 1\n{addresses}\
             [[regions]]\nname = \"main\"\nnumber = 1\nlink = [\"{}\"]\n\
             [[regions]]\nname = \"eu\"\nnumber = 2\nlink = [\"{}\"]\n",
            cluster.get("cluster_id").context("the cluster's id")?,
            cluster.get("cluster_key").context("the cluster's key")?,
            link(first.port),
            link(port)
        );
        let file = self.root.join("eu.toml");
        std::fs::write(&file, config)?;
        self.start_with("eu", port, &["--config".to_owned(), file.display().to_string()]).await?;
        let add = ["ctl", "region", "add", "eu", "--number", "2", "--link", &link(port), "--wait"];
        self.run_at(home, &add).await?;
        self.nodes.get("eu").map(Node::client).context("a node")
    }
}
