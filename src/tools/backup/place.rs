//! Decides what the name of a place means.
//!
//! Every text is a valid relative path, so a mistyped URL would become a local folder, and the backup
//! would not be where its owner believes. Such names are refused; `./` in front makes them paths.

use std::path::PathBuf;

use object_store::ObjectStoreScheme;
use url::Url;

const EXPECTED: &str = "use a directory, or a URL such as s3://bucket/folder";

/// Where backups are stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Directory(PathBuf),
    Bucket(Url),
}

impl Place {
    /// Looks only at the text. The errors do not repeat a URL, which may have a password.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Err(format!("it is empty; {EXPECTED}"));
        }
        if text.contains(char::is_control) {
            return Err("it has a line end or another control character".to_owned());
        }
        if text.contains("://") {
            return parse_url(text);
        }
        match mistake(text) {
            Some(problem) => Err(format!("{problem}; for a folder of this name, put ./ in front")),
            None => Ok(Self::Directory(text.into())),
        }
    }
}

fn parse_url(text: &str) -> Result<Place, String> {
    let url = Url::parse(text).map_err(|error| format!("invalid URL ({error}); {EXPECTED}"))?;
    if !url.username().is_empty() || url.password().is_some() {
        let variables = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
        return Err(format!("credentials belong in {variables}, not in the URL"));
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("what follows ? or # in the URL would be ignored".to_owned());
    }
    let other_store = "use s3://bucket/folder, and put the address of the store in AWS_ENDPOINT";
    let is_s3 = matches!(ObjectStoreScheme::parse(&url), Ok((ObjectStoreScheme::AmazonS3, _)));
    match url.scheme() {
        "file" => url.to_file_path().map(Place::Directory).map_err(|()| {
            "a file URL has three slashes and no host, as in file:///mnt/backups".to_owned()
        }),
        "s3" | "s3a" if url.port().is_some() => Err(format!("a bucket has no port; {other_store}")),
        "s3" | "s3a" if !url.host_str().is_some_and(is_plain_name) => {
            Err("the name of a bucket must follow the two slashes, as in s3://bucket/folder"
                .to_owned())
        }
        "s3" | "s3a" => Ok(Place::Bucket(url)),
        "https" if is_s3 => Ok(Place::Bucket(url)),
        "http" | "https" => Err(format!("this URL names no bucket; {other_store}")),
        "memory" => Err(format!("a backup in memory would be lost at once; {EXPECTED}")),
        scheme => Err(format!("{scheme}:// is not supported; {EXPECTED}")),
    }
}

/// Whether the name of a bucket or a region can be part of a host name.
pub(crate) fn is_plain_name(name: &str) -> bool {
    name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
}

/// Why a path is probably not meant as one.
fn mistake(path: &str) -> Option<String> {
    if path.starts_with("./") {
        return None;
    }
    let first = path.split('/').next().unwrap_or_default();
    let lower = path.to_ascii_lowercase();
    let is_s3 = ["s3:", "s3a:", "s3;", "s3//", "s3a//"].iter().any(|it| lower.starts_with(it));
    // As in `2026-03-01T12:30`.
    let is_minutes = |rest: &str| rest.bytes().take_while(u8::is_ascii_digit).count() == 2;
    let problem = if path.trim() != path {
        "it starts or ends with a space"
    } else if is_s3 {
        "a URL has a colon and two slashes, as in s3://bucket/folder"
    } else if first.contains('\\') {
        "it looks like a path of Windows: mount the share, and name its directory"
    } else if !first.split(':').skip(1).all(is_minutes) {
        return Some(format!(
            "it looks like a mistyped URL, or a path of another host: {EXPECTED}"
        ));
    } else if path.starts_with(['~', '$', '"', '\'']) {
        "no shell has expanded its ~, variable or quotes: write the whole path"
    } else if path == "-" {
        "a backup is a folder, and cannot go through a pipe"
    } else {
        return None;
    };
    Some(problem.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_and_useless_places_are_refused_with_the_cause() {
        let cases: [(&str, &[&str]); 16] = [
            ("empty", &[""]),
            ("line end", &["/mnt/backups\r", "s3://bucket/x\n"]),
            ("space", &[" /mnt/backups", "/mnt/backups ", " "]),
            ("two slashes", &["s3:/b/x", "S3:b", "s3//b", "s3;//b", r"s3:\\b", "s3a:/b", "s3:12"]),
            ("name of a bucket", &["s3://", "s3:///b/x", "s3://$BUCKET/x", "s3://../x"]),
            ("AWS_ENDPOINT", &["s3://minio:9000/b", "https://minio/b", "http://127.0.0.1:9000/b"]),
            ("in memory", &["memory:///", "memory://x"]),
            ("not supported", &["gs://b/x", "sftp://host/x", "s4://b", "smb://host/share"]),
            ("invalid URL", &["\"s3://b/x\"", "/mnt/s3://b", "://b", "s3://key:se/cret@b"]),
            ("credentials", &["s3://key:secret@b/x"]),
            ("ignored", &["s3://b/x?region=eu", "s3://b/x#1", "file:///x#1"]),
            ("three slashes", &["file://mnt/backups"]),
            (
                "another host",
                &["me@nas:/x", "nas:x", "file:/x", "memory:", "10.0.0.1:9000/b", "C:/x"],
            ),
            ("Windows", &[r"C:\backups", r"\\nas\share"]),
            ("no shell", &["~/backups", "$PLACE", "${PLACE}/x", "\"/mnt/backups\""]),
            ("pipe", &["-"]),
        ];
        for (cause, places) in cases {
            for place in places {
                let refusal = Place::parse(place).expect_err(place);
                assert!(refusal.contains(cause) && !refusal.contains("cret"), "{place}: {refusal}");
            }
        }
    }

    #[test]
    fn ordinary_places_are_accepted() {
        let paths = ["/mnt/a b", "backups", ".", "../x", "s3/x", "./s3:/x", "/a:b", "at-12:30:00"];
        for path in paths {
            assert_eq!(Place::parse(path), Ok(Place::Directory(path.into())));
        }
        assert_eq!(Place::parse("file:///mnt/a%20b"), Ok(Place::Directory("/mnt/a b".into())));
        let amazon = "https://b.s3.eu-west-1.amazonaws.com/x";
        for url in ["s3://b", "S3://b/x/", "s3a://My_b.1/x y", amazon] {
            assert!(matches!(Place::parse(url), Ok(Place::Bucket(_))), "{url}");
        }
    }
}
