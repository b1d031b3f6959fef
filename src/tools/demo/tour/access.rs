//! The step about access control, for a demo with certificates.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use tombolo_client::{Client, Code, Error, Token, proto};

use super::observe::eventually;
use super::{Site, Tour};

/// Limit on the time until a region has a new token, or its revocation.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates an application that may only read one key, and revokes its token.
pub(super) async fn refuse_without_grant(tour: &mut Tour) -> anyhow::Result<String> {
    let home = tour.sites.first().context("the demo has no region")?;
    let (granted, other) = (tour.key("greeting"), tour.key("secret"));
    let admin = home.client.admin();
    let (role, user) = (format!("{}-reader", tour.prefix), format!("{}-app", tour.prefix));
    let grant = proto::Grant {
        verb: proto::Verb::Read.into(),
        namespace: "default".to_owned(),
        key_prefix: granted.clone().into(),
    };
    admin.create_role(&role, vec![grant]).await?;
    admin.create_user(&user, vec![role]).await?;
    let (token, secret) = admin.create_token(&user, None, Vec::new()).await?;

    for site in &tour.sites {
        let keys = connect(site, &secret).await?.namespace("default");
        // The node that answers may get the token and its grant later than the one that connected.
        let read = || async { Ok(keys.get(&granted).await?) };
        ensure!(eventually(ARRIVAL_TIMEOUT, read).await?.value().is_some(), "{granted} is missing");
        let refused = eventually(ARRIVAL_TIMEOUT, || async {
            let errors = [keys.get(&other).await.err(), keys.put(&granted, "changed").await.err()];
            let codes = errors.map(|error| error.map(|error| error.code()));
            if codes.contains(&Some(Code::Unauthenticated)) && !codes.contains(&None) {
                bail!("{} does not know the token", site.region);
            }
            Ok(codes)
        })
        .await?;
        for code in refused {
            ensure!(code == Some(Code::PermissionDenied), "{} returned {code:?}", site.region);
        }
    }
    admin.revoke_token(&token.id).await?;
    let start = Instant::now();
    for site in &tour.sites {
        while try_connect(site, &secret).await.is_ok() {
            ensure!(start.elapsed() < ARRIVAL_TIMEOUT, "{} still accepts it", site.region);
        }
    }
    Ok(format!(
        "{} regions let it read one key, and refused another one and a write; {} ms after it was \
         revoked, all refused its token",
        tour.sites.len(),
        start.elapsed().as_millis()
    ))
}

/// Connects with a token, as soon as the region has it.
async fn connect(site: &Site, secret: &str) -> anyhow::Result<Client> {
    let start = Instant::now();
    loop {
        match try_connect(site, secret).await {
            Err(error) if start.elapsed() > ARRIVAL_TIMEOUT => return Err(error.into()),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            Ok(client) => return Ok(client),
        }
    }
}

async fn try_connect(site: &Site, secret: &str) -> Result<Client, Error> {
    site.client.reconnect(|config| config.token = Some(Token::new(secret))).await
}
