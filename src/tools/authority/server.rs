//! Reads the certificates of a running server.

use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use pem::{EncodeConfig, LineEnding, Pem};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, PeerIncompatible, SignatureScheme,
};
use tombolo_net::host_of;

use crate::Certificate;

/// Limit on connecting, and on each wait for the server.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Certificate {
    /// The certificate of the server at `address` (HOST:PORT), followed by those of its CAs.
    /// Blocking.
    ///
    /// They are not verified, so that the reason why clients reject them can be found. The server
    /// has the private key.
    ///
    /// # Errors
    /// If the server does not respond or does not use TLS: the reason.
    pub fn of_server(address: &str) -> Result<Vec<Self>, String> {
        let mut stream = connect(address).map_err(|error| format!("cannot connect: {error}"))?;
        let chain = handshake(address, &mut stream)
            .map_err(|error| format!("the TLS handshake failed: {error}"))?;
        let encode = |certificate: &CertificateDer<'_>| {
            let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
            pem::encode_config(&Pem::new("CERTIFICATE", certificate.to_vec()), config)
        };
        Self::parse_all(&chain.iter().map(encode).collect::<String>())
    }
}

fn connect(address: &str) -> std::io::Result<TcpStream> {
    let mut result = Err(std::io::Error::other("the host has no address"));
    for address in address.to_socket_addrs()? {
        result = TcpStream::connect_timeout(&address, TIMEOUT);
        if result.is_ok() {
            break;
        }
    }
    let stream = result?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn handshake(
    address: &str,
    stream: &mut TcpStream,
) -> std::io::Result<Vec<CertificateDer<'static>>> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(std::io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
        .with_no_client_auth();
    let name = ServerName::try_from(host_of(address).to_owned()).map_err(std::io::Error::other)?;
    let mut connection =
        ClientConnection::new(Arc::new(config), name).map_err(std::io::Error::other)?;
    connection.complete_io(stream)?;
    Ok(connection.peer_certificates().unwrap_or_default().to_vec())
}

/// Accepts every certificate whose key the server has.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
