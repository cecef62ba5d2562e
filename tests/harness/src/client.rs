//! A plain client over the generated stubs: it never retries, and uses one server.

use anyhow::Result;
use hyper_util::rt::TokioIo;
use mechi_proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use std::path::Path;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::transport::{Channel, Endpoint};

/// One connection and its service stubs.
#[derive(Clone)]
#[allow(missing_docs)]
pub struct Client {
    pub channel: Channel,
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    pub auth: AuthClient<Channel>,
}

impl Client {
    /// Connects to `host:port`.
    pub async fn connect(endpoint: &str) -> Result<Self> {
        Ok(Self::from_channel(Endpoint::from_shared(format!("http://{endpoint}"))?.connect().await?))
    }

    /// Connects to a port of 127.0.0.1 over TLS, using the files that `mechi certs add-client` has put into `folder`.
    pub async fn connect_tls(endpoint: &str, folder: &Path) -> Result<Self> {
        let connector = TlsConnector::from(std::sync::Arc::new(tls_config(folder)?));
        let stream = TcpStream::connect(endpoint).await?;
        stream.set_nodelay(true)?;
        let stream = connector.connect(ServerName::try_from("127.0.0.1")?, stream).await?;

        // The channel gets this one connection, and cannot make another.
        let mut stream = Some(TokioIo::new(stream));
        let once = tower::service_fn(move |_| std::future::ready(stream.take().ok_or("the connection has ended")));
        Ok(Self::from_channel(
            Endpoint::from_shared(format!("https://{endpoint}"))?.connect_with_connector(once).await?,
        ))
    }

    fn from_channel(channel: Channel) -> Self {
        let max = usize::MAX;
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(max).max_encoding_message_size(max),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(max),
            lease: LeaseClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            channel,
        }
    }

    /// Puts a key, and returns the new revision.
    pub async fn put(
        &mut self,
        key: impl Into<bytes::Bytes>,
        value: impl Into<bytes::Bytes>,
    ) -> Result<i64, tonic::Status> {
        let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        Ok(revision(self.kv.put(request).await?.into_inner().header))
    }

    /// Gets one key, linearizable.
    pub async fn get(&mut self, key: impl Into<bytes::Bytes>) -> Result<pb::RangeResponse, tonic::Status> {
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        Ok(self.kv.range(request).await?.into_inner())
    }

    /// Reads the whole store, linearizable.
    pub async fn all(&mut self) -> Result<pb::RangeResponse, tonic::Status> {
        let zero = bytes::Bytes::from_static(&[0]);
        let request = pb::RangeRequest { key: zero.clone(), range_end: zero, ..Default::default() };
        Ok(self.kv.range(request).await?.into_inner())
    }

    /// The value of a key as text, linearizable.
    ///
    /// # Panics
    ///
    /// Panics if the read fails.
    pub async fn value(&mut self, key: impl Into<bytes::Bytes>) -> Option<String> {
        let found = self.get(key).await.expect("the server reads").kvs.pop();
        found.map(|found| String::from_utf8_lossy(&found.value).into_owned())
    }

    /// Deletes one key; returns the revision.
    pub async fn delete(&mut self, key: impl Into<bytes::Bytes>) -> Result<i64, tonic::Status> {
        let request = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
        Ok(revision(self.kv.delete_range(request).await?.into_inner().header))
    }

    /// The member's status.
    pub async fn status(&mut self) -> Result<pb::StatusResponse, tonic::Status> {
        Ok(self.maintenance.status(pb::StatusRequest {}).await?.into_inner())
    }

    /// The raised alarms.
    pub async fn alarms(&mut self) -> Result<Vec<pb::AlarmMember>, tonic::Status> {
        Ok(self.maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms)
    }

    /// `HashKV` at a revision; 0 is the newest.
    pub async fn hash_kv(&mut self, revision: i64) -> Result<pb::HashKvResponse, tonic::Status> {
        Ok(self.maintenance.hash_kv(pb::HashKvRequest { revision }).await?.into_inner())
    }
}

/// Reads a client's certificate, its key and the members' CA from `folder`.
fn tls_config(folder: &Path) -> Result<ClientConfig> {
    let read_chain = |name| CertificateDer::pem_file_iter(folder.join(name))?.collect::<Result<Vec<_>, _>>();
    let key = PrivateKeyDer::from_pem_file(folder.join("client.key"))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(read_chain("members-ca.crt")?);

    let builder = mechi_pki::client_builder().with_root_certificates(roots);
    let mut config = builder.with_client_auth_cert(read_chain("client.crt")?, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// The revision of a header; 0 if there is none.
pub fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.map(|header| header.revision).unwrap_or_default()
}
