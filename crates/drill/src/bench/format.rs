//! Number formatting for progress lines and reports.

/// Formats a non-negative number with commas as thousands separators.
pub fn grouped(number: impl ToString) -> String {
    let number = number.to_string();
    let whole = number.find('.').unwrap_or(number.len());
    let mut text = String::new();
    for (nth, digit) in number.chars().enumerate() {
        if nth > 0 && nth < whole && (whole - nth).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
