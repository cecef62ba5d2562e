//! The controller of the README and of the tutorial: each pool has as many workers as it asks for.
#![allow(elided_lifetimes_in_paths, reason = "users write `&mut Step`")]

use mechi_controller::{Client, Config, ControlPlane, Object, Result, Step, resource};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
struct Pool {
    size: usize,
}
resource!(Pool, "pools");

#[derive(Clone, Serialize, Deserialize)]
struct Worker {}
resource!(Worker, "workers");

fn keep_size(step: &mut Step, pool: &Object<Pool>) -> Result {
    let workers = step.owned::<Worker>(pool)?;
    for _ in workers.len()..pool.spec.size {
        step.create_owned(pool, Worker {})?;
        step.checkpoint()?;
    }
    for surplus in workers.iter().skip(pool.spec.size) {
        step.delete(surplus)?;
        step.checkpoint()?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result {
    let client = Client::connect(Config::new(["127.0.0.1:2379"]).require_leader()).await?;
    ControlPlane::new("/shop/").controller(keep_size).run(client).await
}

#[test]
fn a_pool_has_its_size() {
    mechi_controller::simulate(0..200, |simulation| {
        simulation.start(ControlPlane::new("/shop/").controller(keep_size));
        simulation.always("no surplus", |state| state.list::<Worker>().len() <= 3);

        simulation.create(&Object::new("web", Pool { size: 2 }))?;
        simulation.update::<Pool>("web", |pool| pool.spec.size = 3)?;
        simulation.settle();
        assert_eq!(simulation.state().list::<Worker>().len(), 3);

        simulation.delete::<Pool>("web")?;
        simulation.settle();
        assert!(simulation.state().list::<Worker>().is_empty());
        Ok(())
    });
}
