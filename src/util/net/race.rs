//! Connects to the first address of a name that answers, as in RFC 8305.

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};

/// How long an address has to itself, before the next one is tried, too.
const HEAD_START_MAX: Duration = Duration::from_millis(250);

/// Returns the first connection that `connect` opens. All addresses are tried within the first
/// half of `timeout`, which the caller enforces.
///
/// # Errors
/// If all addresses fail: the error of one that does not simply refuse, if there is any.
pub(crate) async fn first<C, F: Future<Output = io::Result<C>>>(
    addresses: Vec<SocketAddr>,
    timeout: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<C> {
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
    let head_start = HEAD_START_MAX.min(timeout / 2 / count);
    let (mut untried, mut attempts) = (addresses.into_iter(), FuturesUnordered::new());
    let mut failure: Option<io::Error> = None;
    loop {
        attempts.extend(untried.next().map(&connect));
        let finished = tokio::select! {
            biased;
            finished = attempts.next() => finished,
            () = tokio::time::sleep(head_start), if untried.len() > 0 => continue,
        };
        match finished {
            Some(Ok(connection)) => return Ok(connection),
            Some(Err(error)) => failure = failure.filter(is_from_server).or(Some(error)),
            None => return Err(failure.unwrap_or_else(|| io::Error::other("no address"))),
        }
    }
}

fn is_from_server(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    !matches!(
        error.kind(),
        AddrNotAvailable | ConnectionRefused | HostUnreachable | NetworkUnreachable
    )
}
