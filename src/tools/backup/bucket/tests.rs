//! A bucket against a server that is slow, stalls or never stops.

use std::os::unix::ffi::OsStringExt as _;

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpSocket, TcpStream},
};

use super::*;

const STALL: (&str, &str) = ("AWS_READ_TIMEOUT", "500ms");
const STEP: Duration = Duration::from_millis(20);

type Connection = BufReader<TcpStream>;
type Noted = Arc<Mutex<Vec<String>>>;

fn environment(endpoint: &str, more: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    let usual = [
        ("AWS_ENDPOINT", endpoint),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    usual.iter().chain(more).map(|&(name, value)| (name.into(), value.into())).collect()
}

/// A bucket whose server reads the head of each request, and passes the connection and the number of the
/// request to `respond`.
fn bucket<F: Future<Output = std::io::Result<()>> + Send + 'static>(
    variables: &[(&str, &str)],
    respond: fn(Connection, u32) -> F,
) -> (Bucket, Noted) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(128 << 10).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(16).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for number in 0..100 {
            let (stream, _) = listener.accept().await.unwrap();
            let (mut connection, mut line) = (BufReader::new(stream), String::new());
            while connection.read_line(&mut line).await.is_ok_and(|bytes| 2 < bytes) {}
            tokio::spawn(respond(connection, number));
        }
    });
    let noted = Noted::default();
    let notes = Arc::clone(&noted);
    let notes = Notes::new(move |note| notes.lock().push(note.to_owned()));
    let url = "s3://bucket/folder".parse().unwrap();
    (Bucket::open(&url, environment(&endpoint, variables), notes).unwrap(), noted)
}

async fn head(connection: &mut Connection, status: u16, length: usize) -> std::io::Result<()> {
    let head = format!(
        "HTTP/1.1 {status} X\r\nconnection: close\r\netag: \"1\"\r\ncontent-length: {length}\r\n\r\n"
    );
    connection.write_all(head.as_bytes()).await
}

async fn answer(mut connection: Connection, status: u16, body: &str) -> std::io::Result<()> {
    head(&mut connection, status, body.len()).await?;
    connection.write_all(body.as_bytes()).await
}

#[tokio::test]
async fn a_slow_upload_takes_as_long_as_it_needs() {
    const STEPS: usize = 256;
    let (bucket, _) = bucket(&[STALL], |mut connection, _| async move {
        let mut buffer = vec![0; 64 << 10];
        for _ in 0..STEPS {
            connection.read_exact(&mut buffer).await?;
            tokio::time::sleep(STEP).await;
        }
        answer(connection, 200, "").await
    });
    bucket.put("part", vec![7; STEPS << 16].into()).await.unwrap();
}

#[tokio::test]
async fn a_slow_download_takes_as_long_as_it_needs() {
    let (bucket, _) = bucket(&[STALL], |mut connection, _| async move {
        head(&mut connection, 200, 100).await?;
        for _ in 0..100 {
            connection.write_all(b"x").await?;
            tokio::time::sleep(STEP).await;
        }
        Ok(())
    });
    assert_eq!(bucket.get("part", 100).await.unwrap().unwrap(), "x".repeat(100));
}

#[tokio::test]
async fn a_stalled_upload_or_download_is_reported_and_repeated() {
    let (uploads, noted) = bucket(&[STALL], |mut connection, number| async move {
        if number == 0 {
            std::future::pending::<()>().await;
        }
        connection.read_exact(&mut vec![0; 8 << 20]).await?;
        answer(connection, 200, "").await
    });
    uploads.put("part", vec![7; 8 << 20].into()).await.unwrap();
    let note = noted.lock()[0].clone();
    assert!(note.contains("no progress") && note.contains("attempt 2 of 8"), "{note}");

    let (downloads, noted) = bucket(&[STALL], |mut connection, number| async move {
        if number == 0 {
            head(&mut connection, 200, 4).await?;
            connection.write_all(b"da").await?;
            std::future::pending::<()>().await;
        }
        answer(connection, 200, "data").await
    });
    assert_eq!(downloads.get("part", 4).await.unwrap().unwrap(), "data");
    assert!(noted.lock()[0].contains("no progress"));
}

#[tokio::test]
async fn retries_are_reported_and_end() {
    let (bucket, noted) = bucket(&[], |connection, _| {
        answer(connection, 503, "<Code>SlowDown</Code><Message>\x1b[2J\nwait</Message>")
    });
    let error = bucket.folders().await.unwrap_err();
    assert!(matches!(&error, StoreError::Unavailable(it) if it.contains("SlowDown")), "{error}");
    let noted = noted.lock();
    assert_eq!(noted.len(), 7);
    assert!(noted[6].ends_with(r"SlowDown: \x1b[2J\nwait; attempt 8 of 8 follows"), "{noted:?}");
}

#[tokio::test]
async fn endless_lists_and_objects_are_refused() {
    let page = |connection, _| {
        let page = "<ListBucketResult><NextContinuationToken>a</NextContinuationToken>\
                    </ListBucketResult>";
        answer(connection, 200, page)
    };
    let error = bucket(&[], page).0.folders().await.unwrap_err();
    assert!(error.to_string().contains("does not end"), "{error}");
    let huge = |mut connection, _| async move { head(&mut connection, 200, 1 << 50).await };
    let error = bucket(&[], huge).0.get("backup.json", 1024).await.unwrap_err();
    assert!(error.to_string().contains("1024 bytes"), "{error}");
}

#[tokio::test]
async fn a_missing_bucket_is_not_a_missing_object() {
    let missing = |connection, _| answer(connection, 404, "<Code>NoSuchKey</Code>");
    assert_eq!(bucket(&[], missing).0.get("backup.json", 1).await.unwrap(), None);
    let missing = |connection, _| answer(connection, 404, "<Code>NoSuchBucket</Code>");
    let error = bucket(&[], missing).0.get("backup.json", 1).await.unwrap_err();
    assert!(error.to_string().contains("NoSuchBucket"), "{error}");
}

#[test]
fn invalid_variables_are_refused_by_name() {
    let cases = [
        ("AWS_ENDPOINT", "127.0.0.1:9000"),
        ("AWS_ENDPOINT", "localhost:9000"),
        ("AWS_ENDPOINT_URL", "localhost"),
        ("AWS_ENDPOINT_URL_S3", "http://local host"),
        ("AWS_ENDPOINT", "http://{localhost}"),
        ("AWS_ENDPOINT", "http://localhost/?hidden"),
        ("AWS_ENDPOINT", "http://key:hidden@localhost"),
        ("AWS_ENDPOINT", ""),
        ("AWS_ACCESS_KEY_ID", "hidden\nkey"),
        ("AWS_SESSION_TOKEN", "hidden\x1b"),
        ("AWS_SECRET_ACCESS_KEY", "\n"),
        ("AWS_ALLOW_HTTP", "false"),
        ("AWS_ALLOW_HTTP", "maybe"),
        ("AWS_TIMEOUT", "500000000000years"),
        ("AWS_READ_TIMEOUT", "0s"),
        ("AWS_CONNECT_TIMEOUT", "30"),
    ];
    let refusal = |variables| Settings::read(variables).err().expect("it is refused");
    for variable in cases {
        let refusal = refusal(environment("http://127.0.0.1:1", &[variable]));
        assert!(refusal.contains(variable.0) && !refusal.contains("hidden"), "{refusal}");
    }
    let binary = vec![("AWS_REGION".into(), OsString::from_vec(vec![0xff]))];
    assert_eq!(refusal(binary), "AWS_REGION is not UTF-8");
    assert!(refusal(vec![("AWS_REGION".into(), "EU (Ireland)".into())]).contains("AWS_REGION"));
    assert!(refusal(vec![("AWS_ACCESS_KEY_ID".into(), "key".into())]).contains("AWS_SECRET"));
}
