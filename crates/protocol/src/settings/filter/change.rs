//! Interprets a subscription's new filter: the word `none`, and the messages that only the new filter excludes.

use super::{Condition, Filter, Test};

#[doc(hidden)]
impl Filter {
    /// Returns it without a bare `none`, which in a setting asks for no filter. `@"none"` tests the header of that name.
    #[must_use]
    pub fn without_none(&self) -> Self {
        let kept = self.0.iter().filter(|condition| !condition.is_bare_none());
        Self(kept.cloned().collect())
    }

    /// Returns an equal filter that [`without_none`](Self::without_none) leaves as it is.
    #[must_use]
    pub fn with_none_quoted(&self) -> Self {
        let quote = |condition: &Condition| {
            if condition.is_bare_none() { condition.quoted() } else { condition.clone() }
        };
        Self(self.0.iter().map(quote).collect())
    }

    /// Returns whether it may exclude a message that `old` lets through.
    #[must_use]
    pub fn narrows(&self, old: &Self) -> bool {
        let is_implied = |new: &Condition| old.tests(&new.name).any(|old| old.implies(&new.test));
        !self.0.iter().all(is_implied)
    }

    /// Returns whether it has a condition on this header that `old` does not imply.
    #[must_use]
    pub fn narrows_header(&self, old: &Self, name: &str) -> bool {
        let is_implied = |new: &Test| old.tests(name).any(|old| old.implies(new));
        !self.tests(name).all(is_implied)
    }

    /// Returns the first value of a header that either filter lists, and that only `old` lets through.
    #[must_use]
    pub fn newly_excluded<'a>(&'a self, old: &'a Self, name: &'a str) -> Option<&'a str> {
        let tests = self.tests(name).chain(old.tests(name));
        let lists = tests.filter(|test| !matches!(test, Test::Prefix(_)));
        let passes = |filter: &Self, value: &str| {
            filter.tests(name).all(|it| it.holds(Some(value.as_bytes())))
        };
        let mut values = lists.flat_map(Test::values).map(String::as_str);
        values.find(|value| passes(old, value) && !passes(self, value))
    }

    /// Returns the values to which a condition limits this header, if one does.
    pub(crate) fn values_of<'a>(&'a self, name: &'a str) -> Option<&'a [String]> {
        self.tests(name).find_map(|test| match test {
            Test::OneOf(values) => Some(&values[..]),
            _ => None,
        })
    }

    fn tests<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Test> {
        let conditions = self.0.iter().filter(move |it| it.name == name);
        conditions.map(|condition| &condition.test)
    }
}

impl Condition {
    fn is_bare_none(&self) -> bool {
        self.text.eq_ignore_ascii_case("none")
    }
}

impl Test {
    /// Returns whether every value that passes it also passes `other`.
    fn implies(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::OneOf(list), _) => list.iter().all(|it| other.holds(Some(it.as_bytes()))),
            (Self::Absent, _) => other.holds(None),
            (Self::NoneOf(own), Self::NoneOf(list)) => list.iter().all(|it| own.contains(it)),
            (Self::Prefix(own), Self::NoneOf(list)) => !list.iter().any(|it| it.starts_with(own)),
            (Self::Prefix(own), Self::Prefix(prefix)) => own.starts_with(prefix),
            (Self::Prefix(_) | Self::Present, Self::Present) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_narrows_another_unless_each_condition_is_implied() {
        for (old, new, narrows) in [
            ("", "a=1", true),
            ("a=1", "", false),
            ("a=1", "a=1,2", false),
            ("a=1,2", "a=1", true),
            ("a=1", "b=1", true),
            ("a=1 b", "b", false),
            ("a!=1,2", "a!=1", false),
            ("a!=1", "a!=1,2", true),
            ("a!=1", "a", true),
            ("a^=xy", "a^=x", false),
            ("a^=x", "a^=xy", true),
            ("a^=x", "a!=y", false),
            ("a^=x", "a!=xy", true),
            ("!a", "a!=1", false),
            ("a", "!a", true),
        ] {
            let filter = |text: &str| Filter::new(text.split_whitespace()).unwrap();
            assert_eq!(filter(new).narrows(&filter(old)), narrows, "{old} to {new}");
        }
    }
}
