//! A bucket of S3 as a target, configured by the `AWS_` variables.
//!
//! The crate object_store finds the credentials, signs the requests, and parses the responses. The rest is here:
//! `settings` configures it, `transport` sends its requests, `xml` checks the responses before object_store reads them,
//! `retry` repeats a request that has failed, and `container` fetches one kind of credentials.

mod container;
mod retry;
mod settings;
mod transport;
mod xml;

use super::limits::{NAMES_MAX, REMOVALS_AT_ONCE_MAX};
use super::target::{Listing, ObjectInfo, Objects, User};
use anyhow::{Context, Result, anyhow, ensure};
use futures_util::future::try_join_all;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt, PutPayload};
use parking_lot::Mutex;
use retry::{Retry, Transient};
use settings::Client;
pub(super) use settings::server;
use std::collections::BTreeSet;
use std::sync::OnceLock;
use tokio::runtime::Runtime;

/// The objects below a prefix of a bucket.
pub(super) struct Bucket {
    client: Client,
    retry: Retry,
    /// The prefix as the operator has given it.
    prefix: String,
    /// The prefix under which the objects are actually stored. It is determined on first use.
    stored_prefix: OnceLock<Path>,
    /// Runs on the calling threads, so that hashes and TLS do not delay the member's runtime. `None` only in `drop`.
    runtime: Option<Runtime>,
}

impl Bucket {
    pub(super) fn from_environment(bucket: &str, prefix: &str, user: User) -> Result<Self> {
        Self::new(bucket, prefix, user, settings::environment())
    }

    /// Checks the variables, and sends nothing. No error shows a value.
    pub(super) fn new(
        bucket: &str,
        prefix: &str,
        user: User,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Self> {
        let client = settings::client(bucket, variables)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start a runtime")?;

        Ok(Self {
            client,
            retry: Retry::new(user),
            prefix: prefix.to_owned(),
            stored_prefix: OnceLock::new(),
            runtime: Some(runtime),
        })
    }

    fn path(&self, path: &str) -> Result<Path> {
        Ok(Path::parse(format!("{}/{path}", self.stored_prefix()?))?)
    }

    fn stored_prefix(&self) -> Result<&Path> {
        if let Some(prefix) = self.stored_prefix.get() {
            return Ok(prefix);
        }

        let prefix = self.find_stored_prefix()?;
        Ok(self.stored_prefix.get_or_init(|| prefix))
    }

    /// Returns the prefix as the operator gave it, unless backups exist under its escaped form (`a%7Eb` for `a~b`),
    /// which is where Mechi 0.2.0 wrote them.
    fn find_stored_prefix(&self) -> Result<Path> {
        let escaped = Path::from(self.prefix.as_str());
        let given = match Path::parse(&self.prefix) {
            Ok(given) if given != escaped => given,
            _ => return Ok(escaped),
        };

        match self.list_below(&escaped, None) {
            Ok(listing) if listing.folders.is_empty() => Ok(given),
            Ok(_) => Ok(escaped),
            // Either the bucket's policy allows only the given prefix, or the credentials are wrong. Listing the given
            // prefix tells the two cases apart.
            Err(error) if is_forbidden(&error) => {
                self.list_below(&given, None)?;
                Ok(given)
            }
            Err(error) => Err(error),
        }
    }

    /// Lists a folder in pages of `page_size`, or of the size that the server prefers.
    fn list_below(&self, folder: &Path, page_size: Option<usize>) -> Result<Listing> {
        let prefix = (!folder.as_ref().is_empty()).then(|| format!("{folder}/"));
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();

        let mut listing = Listing::default();
        let mut page_token: Option<String> = None;
        let mut name_count = 0;
        loop {
            let options = || PaginatedListOptions {
                delimiter: Some("/".into()),
                page_token: page_token.clone(),
                max_keys: page_size,
                ..Default::default()
            };
            let list = || async { self.client.store().list_paginated(prefix.as_deref(), options()).await };
            let page = self.run(list).map_err(flatten_error)?;

            // An empty page counts too, so that a server cannot send such pages for ever.
            name_count += (page.result.common_prefixes.len() + page.result.objects.len()).max(1);
            ensure!(name_count <= NAMES_MAX, "{folder} has more than {NAMES_MAX} names");

            listing.folders.extend(page.result.common_prefixes.iter().map(name));
            for object in &page.result.objects {
                listing.objects.push(ObjectInfo { name: name(&object.location), bytes: object.size });
            }

            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(listing);
            }
        }
    }

    /// Runs `request` to completion, and retries it after transient failures.
    fn run<T, F: Future<Output = Result<T, Error>>>(&self, request: impl Fn() -> F) -> Result<T, Error> {
        let runtime = self.runtime.as_ref().expect("it is there until the drop");
        self.retry.run(|| {
            let result = runtime.block_on(request());
            if result.as_ref().is_err_and(|error| matches!(retry::transient(error), Some(Transient::Expired(_)))) {
                self.client.forget_credentials()?;
            }
            result
        })
    }

    async fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        match self.client.store().get(path).await {
            Err(error) if is_missing(&error) => Ok(None),
            object => Ok(Some(object?.bytes().await?.into())),
        }
    }

    async fn delete(&self, path: &Path) -> Result<(), Error> {
        match self.client.store().delete(path).await {
            Err(error) if is_missing(&error) => Ok(()),
            deleted => deleted,
        }
    }
}

impl Objects for Bucket {
    fn put(&self, path: &str, bytes: Vec<u8>) -> Result<()> {
        let path = self.path(path)?;
        let md5 = settings::content_md5(&bytes)?;
        let payload = PutPayload::from(bytes);
        let put = || async { self.client.store_for_upload(&md5)?.put(&path, payload.clone()).await };
        self.run(put).map(drop).map_err(flatten_error)
    }

    fn get(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let path = self.path(path)?;
        self.run(|| self.read(&path)).map_err(flatten_error)
    }

    fn list(&self, folder: &str) -> Result<Listing> {
        self.list_below(&self.path(folder)?, None)
    }

    fn list_name_by_name(&self, folder: &str) -> Result<Listing> {
        self.list_below(&self.path(folder)?, Some(1))
    }

    fn remove(&self, paths: &[String]) -> Result<()> {
        let paths = paths.iter().map(|path| self.path(path)).collect::<Result<Vec<_>>>()?;
        for batch in paths.chunks(REMOVALS_AT_ONCE_MAX) {
            let remaining = Mutex::new(BTreeSet::from_iter(batch));
            let delete = async |path| {
                self.delete(path).await?;
                remaining.lock().remove(path);
                Ok::<_, Error>(())
            };

            // Retry only the objects that are not yet deleted. A server that throttles might never accept the whole
            // batch at once.
            let delete_remaining = || {
                let paths = remaining.lock().clone();
                try_join_all(paths.into_iter().map(&delete))
            };
            self.run(delete_remaining).map_err(flatten_error)?;
        }
        Ok(())
    }
}

impl Drop for Bucket {
    /// Shuts the runtime down explicitly, because dropping it inside another runtime would panic.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Whether S3 reports that the object is absent. This needs the code `NoSuchKey`, since a 404 has other causes too.
fn is_missing(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. }) && error.to_string().contains("404 Not Found: NoSuchKey")
}

fn is_forbidden(error: &anyhow::Error) -> bool {
    error.to_string().contains("403 Forbidden")
}

/// Reduces an error of object_store to its message, which already includes its causes.
fn flatten_error(error: Error) -> anyhow::Error {
    anyhow!("{}", error.to_string().trim_start_matches("Generic S3 error: "))
}
