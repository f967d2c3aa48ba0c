//! Limits the cost of evaluating an untrusted template. Every value that it creates or passes on goes through a
//! counting function. No clock is involved, so all nodes get the same result.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gotmpl::parse::{ActionNode, CommandNode, Expr, ListNode, Node, PipeNode, Pos, TextNode};
use gotmpl::{Result, Template, Value as Item};

use super::{TOO_COSTLY, functions};

/// The name of the cost-counting function. Templates cannot call it directly.
const COUNT: &str = ".count";
/// The budget charged for one step of template evaluation, in bytes.
const STEP: usize = 256;
/// The fixed cost in bytes that each template value is charged, in addition to the length of its text.
const VALUE: usize = 24;
/// The template library's maximum padding width.
const WIDTH_MAX: usize = 1 << 16;
/// The maximum number of `else if` and `else with` clauses in a template.
const CHAINED_MAX: usize = 500;

/// Limits `else if` and `else with` chains, which bypass the library's depth limit and can overflow the stack.
pub(super) fn check_else_chain_depth(text: &str) -> Result<()> {
    let actions = text.split("{{").map(|action| action.trim_start_matches('-').trim_start());
    let else_clauses = actions.filter_map(|action| action.strip_prefix("else")).map(str::trim_start);
    if else_clauses.filter(|rest| rest.starts_with("if") || rest.starts_with("with")).count() > CHAINED_MAX {
        return functions::execution_error(format!("it has more than {CHAINED_MAX} else if and else with clauses"));
    }
    Ok(())
}

/// Instruments a parsed Go template so that evaluating it is charged against the cost budget. Field accesses such as `.A.B` must already
/// have been rewritten as function calls.
pub(super) fn add_cost_counting_to_list(list: &mut ListNode) {
    // Insert an empty text node, so that even an empty loop body or template is charged against the budget. Executing them still takes
    // time.
    list.nodes.insert(0, Node::Text(TextNode { pos: list.pos, text: "".into() }));
    for node in &mut list.nodes {
        match node {
            Node::Text(text) => {
                let (pos, pipe) = (text.pos, wrap_in_cost_counter(Expr::String(text.pos, Arc::clone(&text.text))));
                *node = Node::Action(ActionNode { pos, pipe });
            }
            Node::Action(action) => add_cost_counting_to_pipe(&mut action.pipe),
            Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                add_cost_counting_to_pipe(&mut branch.pipe);
                add_cost_counting_to_list(&mut branch.body);
                branch.else_body.iter_mut().for_each(add_cost_counting_to_list);
            }
            Node::Template(call) => call.pipe.iter_mut().for_each(add_cost_counting_to_pipe),
            Node::List(list) => add_cost_counting_to_list(list),
            Node::Define(_) | Node::Break(_) | Node::Continue(_) => {}
        }
    }
}

fn add_cost_counting_to_pipe(pipe: &mut PipeNode) {
    for mut command in std::mem::take(&mut pipe.commands) {
        // A field access, `index` or `len` is not charged for the size of the collection that it is applied to, because its run time does
        // not depend on that size.
        let is_lookup_name = |name: &str| name.starts_with('.') || matches!(name, "index" | "len");
        let is_accessor_call =
            matches!(command.args.first(), Some(Expr::Identifier(_, name)) if is_lookup_name(name.as_str()));
        for (index, argument) in command.args.iter_mut().enumerate() {
            if let Expr::Pipe(_, inner) = argument {
                add_cost_counting_to_pipe(inner);
            } else if index > usize::from(is_accessor_call) {
                *argument = Expr::Pipe(argument.pos(), wrap_in_cost_counter(argument.clone()));
            }
        }
        let counter_command = cost_counter_command(command.pos);
        pipe.commands.extend([command, counter_command]);
    }
}

fn cost_counter_command(source_position: Pos) -> CommandNode {
    CommandNode { pos: source_position, args: vec![Expr::Identifier(source_position, COUNT.into())] }
}

fn wrap_in_cost_counter(expression: Expr) -> PipeNode {
    let mut command = cost_counter_command(expression.pos());
    command.args.push(expression);
    PipeNode { pos: command.pos, decl: Vec::new(), commands: vec![command], is_assign: false }
}

/// Gives a template a budget in bytes. Functions that can amplify their input are charged before they run.
pub(super) fn add_budget(template: Template, budget_bytes: usize) -> Template {
    let spent_bytes = Arc::new(AtomicUsize::new(0));
    let charge_budget = move |cost: usize| match cost <= budget_bytes
        && spent_bytes.fetch_add(cost, Ordering::Relaxed) + cost <= budget_bytes
    {
        true => Ok(()),
        false => functions::execution_error(format!(
            "{TOO_COSTLY}: more than {} steps or {budget_bytes} bytes",
            budget_bytes / STEP
        )),
    };
    let (charge_index, charge_join, charge_printf) =
        (charge_budget.clone(), charge_budget.clone(), charge_budget.clone());
    template
        .func(COUNT, move |items| {
            charge_budget(STEP + total_size_in_bytes(items))?;
            Ok(items.first().cloned().unwrap_or(Item::Nil))
        })
        .func("index", move |items| {
            // Charge the size of the whole map for `index`, because it scans every entry when the key is missing.
            if let [map @ Item::Map(_), ..] = items {
                charge_index(item_size_in_bytes(map))?;
            }
            functions::index(items)
        })
        .func("join", move |items| {
            if let [parts @ (Item::List(_) | Item::Map(_)), separator, ..] = items {
                charge_join(parts.len().unwrap_or(0).saturating_mul(item_size_in_bytes(separator)))?;
            }
            // In a service's templates, Docker has `join SEPARATOR WORD…`.
            if let [separator @ Item::String(_), parts @ ..] = items {
                charge_join(
                    parts
                        .iter()
                        .map(|part| item_size_in_bytes(part).saturating_add(item_size_in_bytes(separator)))
                        .sum(),
                )?;
                return functions::join(&[Item::List(parts.iter().cloned().collect()), separator.clone()]);
            }
            functions::join(items)
        })
        .func("printf", move |items| {
            charge_printf(max_printf_output_growth(items))?;
            // The library's built-in `printf` can only be called from a template.
            let arguments: Vec<String> =
                (0..items.len()).map(|argument_index| format!("(index . {argument_index})")).collect();
            let call = format!("{{{{printf {}}}}}", arguments.join(" "));
            gotmpl::execute(&call, &Item::List(items.into())).map(|text| Item::String(text.into()))
        })
}

/// The maximum output that `printf` can add through widths and reused arguments.
fn max_printf_output_growth(items: &[Item]) -> usize {
    let [Item::String(format), arguments @ ..] = items else { return 0 };
    // Count the size of the `printf` format string as well as the arguments, because the template library rescans the format string to find
    // each closing `]`.
    let total_size = total_size_in_bytes(items);
    let width_argument = arguments.iter().filter_map(Item::as_int).map(i64::unsigned_abs).max().unwrap_or(0);
    let width_argument = usize::try_from(width_argument).unwrap_or(WIDTH_MAX);
    let verb_growth = |after_percent: &str| {
        let flags =
            after_percent.split(|character: char| !"0123456789+-# .*[]".contains(character)).next().unwrap_or_default();
        let numbers = flags.split(|character: char| !character.is_ascii_digit()).filter(|number| !number.is_empty());
        let max_width = numbers.map(|number| number.parse::<usize>().unwrap_or(WIDTH_MAX)).max().unwrap_or(0);
        let width = if flags.contains('*') { max_width.max(width_argument) } else { max_width };
        width.min(WIDTH_MAX) + if flags.contains('[') { total_size } else { 0 }
    };
    format.split('%').skip(1).map(verb_growth).fold(0, usize::saturating_add)
}

fn total_size_in_bytes(items: &[Item]) -> usize {
    items.iter().map(item_size_in_bytes).sum()
}

fn item_size_in_bytes(item: &Item) -> usize {
    let content_size: usize = match item {
        Item::String(text) => text.len(),
        Item::List(items) => total_size_in_bytes(items),
        Item::Map(fields) => fields.iter().map(|(name, field)| name.len() + item_size_in_bytes(field)).sum(),
        _ => 0,
    };
    VALUE + content_size
}
