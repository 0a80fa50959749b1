//! The definition of a scheduled task: as users write it ([`Document`]), and as it is stored
//! ([`Definition`]).

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::tasks::TaskError;
use crate::tasks::schedule::Schedule;
use ringfort_base::limits::{LEDGER_TTL_MS, TASK_TEXT_BYTES_MAX};
use ringfort_base::{schema, units};

/// The allowed intervals between runs. The minimum leaves time for a failover. The maximum is the
/// retention period of the task's history.
const INTERVAL_MS_RANGE: RangeInclusive<u64> = 10_000..=LEDGER_TTL_MS;
/// The allowed range for [`Document::late`] and [`Document::limit`].
const DURATION_MS_RANGE: RangeInclusive<u64> = 1000..=LEDGER_TTL_MS;
/// The maximum number of attempts of one run. The backoff doubles with each attempt, and already
/// exceeds eight minutes before the tenth.
const TASK_ATTEMPTS_MAX: u32 = 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub schedule: Schedule,
    pub runs_on: On,
    /// What a node calls to run the task: a URL, or `app:NAME` for a function of the deployed app.
    /// With `None`, external worker programs poll for the runs.
    pub call_target: Option<String>,
    /// How long after its scheduled time (tick) a run may still begin.
    pub start_delay_ms_max: u64,
    pub overlap: Overlap,
    /// The maximum number of attempts of one run.
    pub attempts_max: u32,
    /// How long one attempt may take.
    pub time_limit_ms: u64,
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
    /// Whether the task runs continuously instead of on a schedule.
    pub always: bool,
    pub on: Option<On>,
    /// What a node calls to run the task: a URL, or `app:NAME` for a function of the deployed app.
    /// Without it, external worker programs poll for the runs.
    pub call: Option<String>,
    /// How long after its scheduled time a run may still begin.
    #[schemars(transform = schema::duration)]
    pub late: Option<String>,
    pub overlap: Option<Overlap>,
    /// The maximum number of attempts of one run.
    #[schemars(range(min = 1))]
    pub tries: Option<u32>,
    /// How long one attempt may take.
    #[schemars(transform = schema::duration)]
    pub limit: Option<String>,
}

impl Document {
    /// The definition of a task that runs continuously. `ringfort alone` creates such a task to
    /// keep a command running on one machine at a time.
    pub fn continuous() -> Self {
        Self {
            always: true,
            ..Self::default()
        }
    }

    /// Checks the fields and fills in the defaults. An error names the invalid field.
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

        let attempts_max = self.tries.unwrap_or(3);
        if !(1..=TASK_ATTEMPTS_MAX).contains(&attempts_max) {
            return Err(TaskError::invalid(
                "tries",
                format!("{attempts_max} is not between 1 and {TASK_ATTEMPTS_MAX}"),
            ));
        }

        Ok(Definition {
            schedule: self.parse_schedule()?,
            runs_on: self.on.unwrap_or_default(),
            call_target: self.call.clone(),
            start_delay_ms_max: parse_duration_in_range(
                "late",
                self.late.as_deref().unwrap_or("1h"),
                DURATION_MS_RANGE,
            )?,
            overlap: self.overlap.unwrap_or_default(),
            attempts_max,
            time_limit_ms: parse_duration_in_range(
                "limit",
                self.limit.as_deref().unwrap_or("30m"),
                DURATION_MS_RANGE,
            )?,
        })
    }

    fn parse_schedule(&self) -> Result<Schedule, TaskError> {
        match (&self.every, &self.cron, self.always) {
            (None, Some(cron), false) => {
                Schedule::cron(cron, self.zone.as_deref().unwrap_or("UTC"))
            }
            (Some(_), None, false) if self.zone.is_some() => {
                Err(TaskError::invalid("zone", "goes with `cron` only"))
            }
            (Some(every), None, false) => Ok(Schedule::Every {
                interval_ms: parse_duration_in_range("every", every, INTERVAL_MS_RANGE)?,
            }),
            (None, None, true) if *self == Self::continuous() => Ok(Schedule::Always),
            (None, None, true) => Err(TaskError::invalid("always", "goes with no other field")),
            _ => Err(TaskError::invalid(
                "schedule",
                "give exactly one of `every`, `cron` and `always`",
            )),
        }
    }
}

impl Definition {
    pub fn runs_continuously(&self) -> bool {
        self.schedule == Schedule::Always
    }

    /// Reverses [`Document::parse`].
    pub fn to_document(&self) -> Document {
        let (every, cron, zone) = match self.schedule.clone() {
            Schedule::Every { interval_ms } => {
                (Some(units::exact_duration(interval_ms)), None, None)
            }
            Schedule::Cron { expression, zone } => (None, Some(expression), Some(zone)),
            Schedule::Always => return Document::continuous(),
        };
        Document {
            every,
            cron,
            zone,
            always: false,
            on: Some(self.runs_on),
            call: self.call_target.clone(),
            late: Some(units::exact_duration(self.start_delay_ms_max)),
            overlap: Some(self.overlap),
            tries: Some(self.attempts_max),
            limit: Some(units::exact_duration(self.time_limit_ms)),
        }
    }

    /// The name of the app function that the task calls, if its call target is `app:NAME`.
    pub fn app_function(&self) -> Option<&str> {
        crate::app::export_name_of(self.call_target.as_ref()?)
    }

    /// Returns the call target without the URL's query string, which may hold a secret.
    pub fn call_without_query(&self) -> Option<&str> {
        self.call_target.as_deref()?.split('?').next()
    }
}

pub fn parse_duration_in_range(
    field: &str,
    text: &str,
    range: RangeInclusive<u64>,
) -> Result<u64, TaskError> {
    let duration_ms =
        units::parse_duration_ms(text).map_err(|reason| TaskError::invalid(field, reason))?;
    if range.contains(&duration_ms) {
        return Ok(duration_ms);
    }

    let min_text = units::exact_duration(*range.start());
    let max_text = units::exact_duration(*range.end());
    Err(TaskError::invalid(
        field,
        format!("`{text}` is not between {min_text} and {max_text}"),
    ))
}
