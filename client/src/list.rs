//! A list that arrives as a stream, at one revision.

use crate::client::Client;
use crate::connection::Connection;
use crate::error::Error;
use crate::kind::Kind;
use crate::ops::Get;
use crate::pages::{self, Pages};
use mechi_proto::{etcdserverpb as pb, mvccpb};
use tonic::Streaming;

/// A streamed list.
///
/// etcd 3.7 and later can stream a list (RangeStream). From other servers the list is read in pages, with the same
/// result. A broken stream ends in [`Error::Broken`] and cannot be continued, since only the last part has the
/// revision.
///
/// # Examples
///
/// ```
/// use mechi_client::Get;
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// client.put("jobs/1", "new").await?;
/// client.put("jobs/2", "new").await?;
///
/// let mut listing = client.get_stream(Get::prefix("jobs/")).await?;
/// let mut count = 0;
/// while let Some(part) = listing.next().await? {
///     count += part.kvs.len();
/// }
/// assert_eq!(count, 2);
/// # Ok(()) });
/// ```
#[derive(Debug)]
pub struct Listing {
    parts: Parts,
}

/// Where the parts of a list come from.
enum Parts {
    /// The server streams the parts. `connection` and `client` are kept to report a failed stream to the client's pool.
    Stream { stream: Box<Streaming<pb::RangeStreamResponse>>, connection: Connection, client: Client },
    /// The server does not support RangeStream, and the list has no limit.
    Pages(Box<Pages>),
    /// The server does not support RangeStream, and the list has a limit. [`Pages`] would treat the limit as the page
    /// size, so the list is read in one call.
    Once(Box<Option<pb::RangeResponse>>),
}

impl Listing {
    pub(crate) async fn open(client: Client, get: Get) -> Result<Self, Error> {
        pages::check_pageable(&get)?;

        let opened = client
            .open(get.0.clone(), |link, message| async move {
                let connection = link.connection.clone();
                let response = link.kv().range_stream(message).await?;
                Ok(response.map(|stream| (stream, connection)))
            })
            .await;

        let parts = match opened {
            Ok((stream, connection)) => Parts::Stream { stream: Box::new(stream), connection, client },
            Err(error) if error.kind() != Kind::Unimplemented => return Err(error),
            Err(_) if get.0.limit > 0 => Parts::Once(Box::new(Some(client.get_with(get).await?))),
            Err(_) => Parts::Pages(Box::new(client.get_pages(get))),
        };
        Ok(Self { parts })
    }

    /// Waits for the next part; `None` after the last. In a stream only the last part has the header, `more` and the
    /// count. There is no timeout.
    pub async fn next(&mut self) -> Result<Option<pb::RangeResponse>, Error> {
        match &mut self.parts {
            Parts::Stream { stream, connection, client } => match stream.message().await {
                Ok(part) => Ok(part.map(|part| part.range_response.unwrap_or_default())),
                Err(status) => Err(client.inner.pool.report_failure(&status, connection).into_error(connection)),
            },
            Parts::Pages(pages) => pages.next().await,
            Parts::Once(part) => Ok(part.take()),
        }
    }

    /// Collects all remaining parts.
    pub async fn all(mut self) -> Result<Vec<mvccpb::KeyValue>, Error> {
        let mut all = Vec::new();
        while let Some(part) = self.next().await? {
            all.extend(part.kvs);
        }
        Ok(all)
    }

    /// Whether the server streams the list.
    pub fn is_streamed(&self) -> bool {
        matches!(self.parts, Parts::Stream { .. })
    }
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Stream { .. } => "Stream(..)",
            Self::Pages(_) => "Pages(..)",
            Self::Once(_) => "Once(..)",
        })
    }
}
