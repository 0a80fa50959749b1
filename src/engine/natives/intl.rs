//! The data and libraries behind `prelude/intl.js`: locale tables, time zones and collation.

use icu_collator::options::{AlternateHandling, CaseLevel, CollatorOptions, Strength};
use icu_collator::preferences::{CollationCaseFirst, CollationNumericOrdering};
use icu_collator::{Collator, CollatorPreferences};
use icu_locale_core::Locale;
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use rquickjs::function::Func;
use rquickjs::{Ctx, Function, Object, Result};

use super::Text;

/// The locale tables that `prelude/make-locales.js` generates. Each line is `["NAME",TABLE]`.
const LOCALE_TABLES: &str = include_str!("../locales.ndjson");

pub(super) fn add_bindings(bindings: &Object<'_>) -> Result<()> {
    bindings.set("localeTable", Func::from(locale_table))?;
    bindings.set(
        "canonicalLocale",
        Func::from(|tag: Text| Some(tag.0.parse::<Locale>().ok()?.to_string())),
    )?;
    bindings.set(
        "zoneName",
        Func::from(|name: Text| find_time_zone(&name)?.iana_name().map(str::to_owned)),
    )?;
    bindings.set("zoneOffset", Func::from(zone_offset_seconds))?;
    bindings.set("collator", Func::from(create_collator))
}

fn locale_table(Text(name): Text) -> Option<&'static str> {
    let line_prefix = format!("[\"{name}\",");
    LOCALE_TABLES
        .lines()
        .find(|line| line.starts_with(&line_prefix))
}

fn find_time_zone(name: &Text) -> Option<TimeZone> {
    TimeZoneDatabase::bundled().get(&name.0).ok()
}

fn zone_offset_seconds(name: Text, unix_seconds: i64) -> Option<i32> {
    Some(
        find_time_zone(&name)?
            .to_offset(Timestamp::from_second(unix_seconds).ok()?)
            .seconds(),
    )
}

fn create_collator(
    ctx: Ctx<'_>,
    locale: Text,
    sensitivity: Text,
    case_first: Text,
    is_numeric: Option<bool>,
    ignores_punctuation: bool,
) -> Option<Result<Function<'_>>> {
    let mut preferences = CollatorPreferences::from(locale.0.parse::<Locale>().ok()?);
    preferences.case_first = match case_first.0.as_str() {
        "" => preferences.case_first,
        "upper" => Some(CollationCaseFirst::Upper),
        "lower" => Some(CollationCaseFirst::Lower),
        "false" => Some(CollationCaseFirst::False),
        _ => return None,
    };
    preferences.numeric_ordering = match is_numeric {
        None => preferences.numeric_ordering,
        Some(true) => Some(CollationNumericOrdering::True),
        Some(false) => Some(CollationNumericOrdering::False),
    };

    let mut options = CollatorOptions::default();
    options.strength = Some(match sensitivity.0.as_str() {
        "base" | "case" => Strength::Primary,
        "accent" => Strength::Secondary,
        "variant" => Strength::Tertiary,
        _ => return None,
    });
    options.case_level = (sensitivity.0 == "case").then_some(CaseLevel::On);
    options.alternate_handling = ignores_punctuation.then_some(AlternateHandling::Shifted);

    let collator = Collator::try_new(preferences, options).ok()?;
    Some(Function::new(ctx, move |left: Text, right: Text| {
        collator.compare(&left.0, &right.0) as i8
    }))
}
