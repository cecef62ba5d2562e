//! Derives the allowed values of an object's field from the runs without faults.

use super::state::{Fields, VERSION_OF, are_equivalent};
use std::collections::BTreeSet;

/// How a field varies between the runs without faults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Variation {
    /// It is equal in all.
    Constant,
    /// It differs in each, like a password.
    Random,
    /// Its values have digits, and some repeat, like a counter or a duration.
    Numeric,
    /// It alternates between a few values, or is sometimes absent, which suggests a race.
    Unsteady,
}

/// One path of one object, in each run without faults.
pub(super) struct Field<'a> {
    pub(super) runs: &'a [&'a Fields],
    pub(super) path: &'a str,
}

impl<'a> Field<'a> {
    /// Whether a run may end with these values. An absent field has none.
    pub(super) fn allows(&self, found: &[String]) -> bool {
        if self.samples().any(|values| are_equivalent(values, found)) {
            return true;
        }

        match self.variation() {
            Variation::Constant | Variation::Unsteady => false,
            Variation::Random => self.resembles(found),
            Variation::Numeric => {
                self.resembles(found) && found.iter().all(|value| self.is_in_all(value) || has_digit(value))
            }
        }
    }

    pub(super) fn variation(&self) -> Variation {
        let distinct: BTreeSet<&[String]> = self.samples().collect();

        if self.samples().all(|values| are_equivalent(values, self.example())) {
            Variation::Constant
        } else if self.samples().any(<[String]>::is_empty) {
            Variation::Unsteady
        } else if distinct.len() == self.runs.len() {
            Variation::Random
        } else if self.varying().all(|value| has_digit(value)) {
            Variation::Numeric
        } else {
            Variation::Unsteady
        }
    }

    /// Its values in the first run.
    pub(super) fn example(&self) -> &'a [String] {
        self.samples().next().unwrap_or_default()
    }

    fn samples(&self) -> impl Iterator<Item = &'a [String]> {
        self.runs.iter().map(|fields| fields.get(self.path).map_or(&[][..], Vec::as_slice))
    }

    fn is_in_all(&self, value: &String) -> bool {
        self.samples().all(|values| values.contains(value))
    }

    /// The values that some run lacks.
    fn varying(&self) -> impl Iterator<Item = &'a String> {
        self.samples().flatten().filter(move |value| !self.is_in_all(value))
    }

    /// Whether the values have all that the runs agree on: their number, the constant ones, and the form of the others.
    fn resembles(&self, found: &[String]) -> bool {
        let count = self.example().len();
        let is_count_steady = self.samples().all(|values| values.len() == count);
        if found.is_empty() || (is_count_steady && found.len() != count) {
            return false;
        }

        let mut constant = self.example().iter().filter(|value| self.is_in_all(value));
        let has_known_form = |value: &str| self.varying().any(|known| Form::of(known).admits(Form::of(value)));
        constant.all(|value| found.contains(value))
            && found.iter().all(|value| self.is_in_all(value) || has_known_form(value))
    }
}

/// The type that a value's text shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Empty,
    Boolean,
    Number,
    Text,
}

impl Form {
    fn of(value: &str) -> Self {
        match value.split(VERSION_OF).next().unwrap_or_default() {
            "" => Self::Empty,
            "true" | "false" => Self::Boolean,
            text if text.parse::<f64>().is_ok_and(f64::is_finite) => Self::Number,
            _ => Self::Text,
        }
    }

    fn admits(self, found: Self) -> bool {
        // A hash or a password may consist of digits by chance.
        self == found || (self == Self::Text && found == Self::Number)
    }
}

fn has_digit(value: &str) -> bool {
    value.contains(|letter: char| letter.is_ascii_digit())
}
