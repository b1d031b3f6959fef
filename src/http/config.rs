//! Settings of the HTTP API.

use tombolo_settings::{Kind, Setting, Value, Values, settings};

settings! {
    /// Section `[api]`.
    pub struct ApiConfig {
        /// What listen.http serves besides probes and metrics. full: the HTTP/JSON API and the console; read: only what changes nothing; off: nothing.
        pub http: Option<Mode> = Kind::Choice(&["full", "read", "off"])
            .optional("full on a loopback address or with access control, otherwise off", "full"),
        /// Host names under which the HTTP/JSON API may be called, besides localhost, IP addresses, the host of this node's HTTP address, and the region's name in the certificates.
        pub http_hosts: Vec<String> = Kind::Hosts.with_default(Vec::<String>::new()),
    }
}

impl ApiConfig {
    /// The mode of a node that has this address. Operators may have opened the port for probes and
    /// metrics, so by default it has no data for everyone.
    pub fn mode(&self, listen: &str, has_access_control: bool) -> Mode {
        let is_protected = has_access_control || tombolo_net::is_loopback(listen);
        self.http.unwrap_or(if is_protected { Mode::Full } else { Mode::Off })
    }
}

/// How much of the API a node serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Full,
    /// The console, and the routes that change nothing.
    Read,
    Off,
}

impl Setting for Mode {
    fn read(values: &Values, path: &str) -> Option<Self> {
        match values.get(path).and_then(Value::as_str)? {
            "full" => Some(Self::Full),
            "read" => Some(Self::Read),
            "off" => Some(Self::Off),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_an_open_port_has_data_only_with_access_control() {
        let default: ApiConfig = tombolo_settings::defaults();
        for listen in ["127.0.0.1:7104", "localhost:7104", "[::1]:7104"] {
            assert_eq!(default.mode(listen, false), Mode::Full);
        }
        for listen in ["0.0.0.0:7104", "10.0.0.1:7104", "[::]:7104", "node-1:7104"] {
            assert_eq!(default.mode(listen, false), Mode::Off);
            assert_eq!(default.mode(listen, true), Mode::Full);
        }
        let configured = ApiConfig { http: Some(Mode::Read), ..default };
        assert_eq!(configured.mode("0.0.0.0:7104", false), Mode::Read);
    }
}
