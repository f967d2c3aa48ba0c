//! The part of libtest's command line that nextest uses, for test programs that need their own `main`.

/// Lists the cases that the command line selects, or passes each to `run` on this thread. A panic ends the program.
pub fn run_selected<T>(cases: &[(&str, T)], run: impl Fn(&T)) {
    let (mut is_listing, mut is_exact, mut filters) = (false, false, Vec::new());
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--list" => is_listing = true,
            "--exact" => is_exact = true,
            "--format" => drop(arguments.next()),
            // No case is ignored.
            "--ignored" => return,
            option if option.starts_with('-') => {}
            _ => filters.push(argument),
        }
    }
    for (name, case) in cases {
        let matches = |filter: &String| if is_exact { name == filter } else { name.contains(filter) };
        if !filters.is_empty() && !filters.iter().any(matches) {
            continue;
        }
        println!("{name}: test");
        if !is_listing {
            run(case);
        }
    }
}
