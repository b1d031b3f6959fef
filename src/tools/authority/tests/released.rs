//! A directory that release 0.2 has created, without the keys of the nodes:
//!
//! ```text
//! tombolo cert create --cluster shop --region us:2 --host node-1.us=10.0.0.5,db1.example.com
//! ```
//!
//! The clock was set to the year 2100, so that the files do not expire. The keys protect nothing.

use std::fs;
use std::path::Path;

const FILES: [(&str, &str); 5] = [
    ("ca.crt", include_str!("released/0.2/ca.crt")),
    ("node-1.us.crt", include_str!("released/0.2/node-1.us.crt")),
    ("node-2.us.crt", include_str!("released/0.2/node-2.us.crt")),
    ("authority/root.pem", include_str!("released/0.2/authority/root.pem")),
    ("authority/region-us.pem", include_str!("released/0.2/authority/region-us.pem")),
];

pub(crate) fn copy_to(directory: &Path) {
    fs::create_dir_all(directory.join("authority")).expect("a directory");
    for (name, content) in FILES {
        fs::write(directory.join(name), content).expect("written");
    }
}
