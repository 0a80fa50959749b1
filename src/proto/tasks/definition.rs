//! The definition of a task: as users write it, and as it is stored.

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::tasks::TaskError;
use crate::tasks::schedule::Schedule;
use ringfort_base::limits::{LEDGER_TTL_MS, TASK_TEXT_BYTES_MAX};
use ringfort_base::{schema, units};

/// The allowed intervals. The shortest leaves time for a failover, and the longest is the retention
/// time of the task's history.
const TASK_INTERVAL_MS: RangeInclusive<u64> = 10_000..=LEDGER_TTL_MS;
/// The allowed values of a task's `late` and `limit`.
const TASK_DURATION_MS: RangeInclusive<u64> = 1000..=LEDGER_TTL_MS;
/// The most attempts of one run. The pause between attempts doubles, and exceeds eight minutes
/// before the last attempt.
const TASK_ATTEMPTS_MAX: u32 = 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub schedule: Schedule,
    pub on: On,
    /// The URL or `app:NAME` that a node calls. If it is `None`, worker programs take the runs.
    pub call: Option<String>,
    /// How long after its scheduled time (tick) a run may still begin.
    pub late_ms: u64,
    pub overlap: Overlap,
    /// The maximum number of attempts of one run.
    pub tries: u32,
    /// How long one attempt may take.
    pub limit_ms: u64,
}

/// Whether each scheduled run happens on one machine or on every machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "TaskMachines")]
pub enum On {
    #[default]
    One,
    Each,
}

/// What happens if a run is due while the previous run is still in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Overlap {
    #[default]
    Skip,
    Wait,
}

/// The schedule and options of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "TaskDefinition")]
pub struct Document {
    #[schemars(transform = schema::duration)]
    pub every: Option<String>,
    pub cron: Option<String>,
    pub zone: Option<String>,
    pub always: bool,
    pub on: Option<On>,
    pub call: Option<String>,
    #[schemars(transform = schema::duration)]
    pub late: Option<String>,
    pub overlap: Option<Overlap>,
    #[schemars(range(min = 1))]
    pub tries: Option<u32>,
    #[schemars(transform = schema::duration)]
    pub limit: Option<String>,
}

impl Document {
    /// A task that always runs, as `ringfort alone` creates it.
    pub fn always() -> Self {
        Self {
            always: true,
            ..Self::default()
        }
    }

    /// Checks the fields and fills in the defaults. The error names the field.
    pub fn parse(&self) -> Result<Definition, TaskError> {
        for (field, text) in [
            ("cron", &self.cron),
            ("zone", &self.zone),
            ("call", &self.call),
        ] {
            if text
                .as_ref()
                .is_some_and(|text| text.len() > TASK_TEXT_BYTES_MAX)
            {
                return Err(TaskError::invalid(
                    field,
                    format!("has more than {TASK_TEXT_BYTES_MAX} bytes"),
                ));
            }
        }

        let tries = self.tries.unwrap_or(3);
        if !(1..=TASK_ATTEMPTS_MAX).contains(&tries) {
            return Err(TaskError::invalid(
                "tries",
                format!("{tries} is not between 1 and {TASK_ATTEMPTS_MAX}"),
            ));
        }

        Ok(Definition {
            schedule: self.schedule()?,
            on: self.on.unwrap_or_default(),
            call: self.call.clone(),
            late_ms: duration_ms(
                "late",
                self.late.as_deref().unwrap_or("1h"),
                TASK_DURATION_MS,
            )?,
            overlap: self.overlap.unwrap_or_default(),
            tries,
            limit_ms: duration_ms(
                "limit",
                self.limit.as_deref().unwrap_or("30m"),
                TASK_DURATION_MS,
            )?,
        })
    }

    fn schedule(&self) -> Result<Schedule, TaskError> {
        match (&self.every, &self.cron, self.always) {
            (None, Some(cron), false) => {
                Schedule::cron(cron, self.zone.as_deref().unwrap_or("UTC"))
            }
            (Some(_), None, false) if self.zone.is_some() => {
                Err(TaskError::invalid("zone", "goes with `cron` only"))
            }
            (Some(every), None, false) => Ok(Schedule::Every {
                interval_ms: duration_ms("every", every, TASK_INTERVAL_MS)?,
            }),
            (None, None, true) if *self == Self::always() => Ok(Schedule::Always),
            (None, None, true) => Err(TaskError::invalid("always", "goes with no other field")),
            _ => Err(TaskError::invalid(
                "schedule",
                "give exactly one of `every`, `cron` and `always`",
            )),
        }
    }
}

impl Definition {
    pub fn is_always(&self) -> bool {
        self.schedule == Schedule::Always
    }

    /// Reverses [`Document::parse`].
    pub fn document(&self) -> Document {
        let (every, cron, zone) = match self.schedule.clone() {
            Schedule::Every { interval_ms } => {
                (Some(units::short_duration(interval_ms)), None, None)
            }
            Schedule::Cron { expression, zone } => (None, Some(expression), Some(zone)),
            Schedule::Always => return Document::always(),
        };
        Document {
            every,
            cron,
            zone,
            always: false,
            on: Some(self.on),
            call: self.call.clone(),
            late: Some(units::short_duration(self.late_ms)),
            overlap: Some(self.overlap),
            tries: Some(self.tries),
            limit: Some(units::short_duration(self.limit_ms)),
        }
    }

    /// The name of the app's function that the task calls, if `call` is `app:NAME`.
    pub fn app_function(&self) -> Option<&str> {
        crate::app::export_of(self.call.as_ref()?)
    }

    /// The URL without its query, which may hold a secret.
    pub fn public_call(&self) -> Option<&str> {
        self.call.as_deref()?.split('?').next()
    }
}

pub fn duration_ms(field: &str, text: &str, range: RangeInclusive<u64>) -> Result<u64, TaskError> {
    let ms = units::parse_duration_ms(text).map_err(|reason| TaskError::invalid(field, reason))?;
    if range.contains(&ms) {
        return Ok(ms);
    }

    let min_text = units::short_duration(*range.start());
    let max_text = units::short_duration(*range.end());
    Err(TaskError::invalid(
        field,
        format!("`{text}` is not between {min_text} and {max_text}"),
    ))
}
