//! The latency of one client's puts, while another client uses its share of seats, and ten times that.

use super::throughput::{fill, run};
use super::{Sample, Setting};
use crate::load::connection::{Method, frame};
use crate::load::drive::Shape;
use crate::load::list::PAGE_KEYS;
use crate::load::work::{Keys, PREFIX, Puts, VALUE_BYTES, Work, prefix_end};
use crate::servers::Servers;
use anyhow::{Result, ensure};
use bytes::Bytes;
use mechi_harness::process::Kind;
use mechi_proto::etcdserverpb as pb;

/// The seats for lists of one identity in Mechi, on two cores.
const LIST_SEATS: usize = 1;

pub(super) fn neighbour(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for times in [1, 10] {
        let writers = setting.scale.write_seats * times;
        let beside_writes = p99_beside(setting, kind, writers, Puts::new(Keys::One, VALUE_BYTES))?;
        samples.push(Sample::new(&format!("beside_writes_{times}"), beside_writes));
        let beside_lists = p99_beside(setting, kind, LIST_SEATS * times, Lists)?;
        samples.push(Sample::new(&format!("beside_lists_{times}"), beside_lists));
    }
    Ok(samples)
}

fn p99_beside(setting: &Setting, kind: Kind, streams: usize, work: impl Work + Send + 'static) -> Result<f64> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    fill(&servers, PAGE_KEYS)?;
    std::thread::scope(|scope| {
        let noisy = scope.spawn(|| run(setting, &servers, &servers.leader(), Shape { connections: 1, streams }, work));
        let quiet = run(setting, &servers, &servers.leader(), Shape::LONE, Puts::new(Keys::One, VALUE_BYTES));
        noisy.join().expect("the load does not panic")?;
        Ok(quiet?.ms(0.99))
    })
}

/// Lists of all keys.
struct Lists;

impl Work for Lists {
    fn method(&self) -> Method {
        Method::Range
    }

    fn next(&mut self, _client: usize) -> Bytes {
        frame(&pb::RangeRequest { key: PREFIX.into(), range_end: prefix_end(), ..Default::default() })
    }

    fn check_response(&mut self, _client: usize, response: &[u8]) -> Result<()> {
        ensure!(response.len() > PAGE_KEYS as usize * VALUE_BYTES, "a list of {} bytes", response.len());
        Ok(())
    }
}
