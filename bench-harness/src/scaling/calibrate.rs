//! Compares predictions with measurements of the real binary, on as many shards as this machine can run.

use super::predict::SPREAD;
use super::servers::Product;
use super::table::is_load_saturated;
use super::{Experiment, Point, Predictor, ScalingError, Workload};
use crate::compare::markdown;
use crate::interrupt::Interrupt;

const COLUMNS: [&str; 7] = [
    "shards",
    "measured CPU us",
    "predicted CPU us",
    "error",
    "measured requests/s",
    "predicted requests/s",
    "error",
];

/// Measures and predicts a workload with keys on all shards and no journal, and returns a table of the
/// errors. The first of the experiment's servers must be Corelane.
///
/// # Errors
/// Fails if either kind of run fails.
pub(crate) fn calibrate(
    experiment: &mut Experiment,
    predictor: &Predictor,
    workload: &Workload,
    interrupt: &Interrupt,
) -> Result<String, ScalingError> {
    workload.simulated(1, 1).ok_or(ScalingError::NotSimulated)?;
    experiment.servers.truncate(1);
    let product = if workload.kind.has_keys() { Product::Spread } else { Product::Corelane };
    experiment.servers.iter_mut().for_each(|server| server.product = product);
    let own_cores = experiment.server_cores.iter().filter(|it| !experiment.load_cores.contains(it));
    let own_cores = own_cores.count();
    let is_limited = |point: &Point| is_load_saturated(point) || point.threads > own_cores;
    let measured = experiment.run(workload, interrupt)?.points;
    let mut rows = vec![COLUMNS.map(String::from).to_vec()];
    for point in &measured {
        let predicted = predictor.predict(workload, SPREAD, point.threads as u16, interrupt)?;
        let (cpu_us, rate) = (point.median(|it| it.cpu_us), point.median(|it| it.rate));
        rows.push(vec![
            point.threads.to_string(),
            format!("{cpu_us:.2}"),
            format!("{:.2}", predicted.cpu_us()),
            error(predicted.cpu_us(), cpu_us),
            format!("{rate:.0}{}", if is_limited(point) { "*" } else { "" }),
            format!("{:.0}", predicted.interval.rate()),
            error(predicted.interval.rate(), rate),
        ]);
    }
    let mut text = markdown(&rows);
    if measured.iter().any(is_limited) {
        text += "\n\\* The load generator was saturated or shared a core with a shard, which the prediction does not assume.\n";
    }
    Ok(text)
}

fn error(predicted: f64, measured: f64) -> String {
    format!("{:+.0} %", (predicted / measured - 1.0) * 100.0)
}
