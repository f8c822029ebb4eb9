//! Membership tests: a simulated cluster, measurements on it, and unit tests of each rule.

#[cfg(feature = "slow-tests")]
mod false_alarms;
#[cfg(feature = "slow-tests")]
mod measurements;
mod rules;
mod sim;
