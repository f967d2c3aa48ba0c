//! Finds the `pub` items in a crate's source. The lint `unreachable_pub` ensures that other crates can reach them.

use std::fmt::Display;
use std::fs;
use std::path::Path;

use syn::buffer::TokenBuffer;
use syn::{
    Attribute, Expr, ExprLit, ImplItem, Item, ItemImpl, ItemMod, Lit, LitStr, Macro, TraitItem, Type, UseTree,
    Visibility,
};

use super::{EXHAUSTIVE, Items};

/// `source` is the crate's root module, and `directory` holds its other modules.
pub(super) fn public_items(crate_name: &str, source: &str, directory: &Path) -> Items {
    let mut scanner = Scanner::default();
    scanner.scan_source(source, directory);
    // A re-export of the crate's own item adds nothing.
    for name in scanner.exports {
        scanner.items.entry(name).or_insert_with(|| vec!["(use)".to_owned()]);
    }
    scanner.items.into_iter().map(|(name, members)| (format!("{crate_name} {name}"), members)).collect()
}

#[derive(Default)]
struct Scanner {
    items: Items,
    exports: Vec<String>,
    /// The macros that define public items.
    macros: Vec<String>,
}

fn is_test_only(attributes: &[Attribute]) -> bool {
    let mut lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}

fn is_public(visibility: &Visibility, attributes: &[Attribute]) -> bool {
    matches!(visibility, Visibility::Public(_)) && !is_test_only(attributes)
}

fn has_attribute(attributes: &[Attribute], name: &str) -> bool {
    attributes.iter().any(|attribute| attribute.path().is_ident(name))
}

fn path_attribute(attributes: &[Attribute]) -> Option<String> {
    let attribute = attributes.iter().find(|attribute| attribute.path().is_ident("path"))?;
    match &attribute.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(path), .. }) => Some(path.value()),
        _ => None,
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

impl Scanner {
    fn add(&mut self, name: impl Display, member: impl Display) {
        self.items.entry(name.to_string()).or_default().push(member.to_string());
    }

    fn scan_source(&mut self, source: &str, directory: &Path) {
        syn::parse_file(source).unwrap().items.iter().for_each(|item| self.scan_item(item, directory));
    }

    fn scan_item(&mut self, item: &Item, directory: &Path) {
        match item {
            Item::Const(it) if is_public(&it.vis, &it.attrs) => self.add(&it.ident, "(const)"),
            Item::Static(it) if is_public(&it.vis, &it.attrs) => self.add(&it.ident, "(static)"),
            Item::Type(it) if is_public(&it.vis, &it.attrs) => self.add(&it.ident, "(type)"),
            Item::Fn(it) if is_public(&it.vis, &it.attrs) => self.add(&it.sig.ident, "(fn)"),
            Item::Use(it) if is_public(&it.vis, &it.attrs) => self.scan_use(&it.tree, ""),
            Item::Struct(it) if is_public(&it.vis, &it.attrs) => {
                self.add(&it.ident, "(struct)");
                let fields: Vec<_> = it.fields.iter().filter(|field| is_public(&field.vis, &field.attrs)).collect();
                if fields.len() == it.fields.len() && !has_attribute(&it.attrs, "non_exhaustive") {
                    self.add(&it.ident, EXHAUSTIVE);
                }
                for field in fields {
                    self.add(&it.ident, field.ident.as_ref().map_or("(field)".to_owned(), ToString::to_string));
                }
            }
            Item::Enum(it) if is_public(&it.vis, &it.attrs) => {
                self.add(&it.ident, "(enum)");
                if !has_attribute(&it.attrs, "non_exhaustive") {
                    self.add(&it.ident, EXHAUSTIVE);
                }
                it.variants.iter().for_each(|variant| self.add(&it.ident, &variant.ident));
            }
            Item::Trait(it) if is_public(&it.vis, &it.attrs) => {
                self.add(&it.ident, "(trait)");
                for member in &it.items {
                    match member {
                        TraitItem::Const(member) => self.add(&it.ident, &member.ident),
                        TraitItem::Fn(member) => self.add(&it.ident, &member.sig.ident),
                        TraitItem::Type(member) => self.add(&it.ident, &member.ident),
                        _ => {}
                    }
                }
            }
            Item::Impl(it) if !is_test_only(&it.attrs) => self.scan_impl(it, directory),
            Item::Mod(it) if !is_test_only(&it.attrs) => self.scan_module(it, directory),
            Item::Macro(it) => match &it.ident {
                Some(name) if has_attribute(&it.attrs, "macro_export") => self.add(name, "(macro)"),
                Some(name) if it.mac.tokens.to_string().split(" pub ").skip(1).any(|rest| !rest.starts_with('(')) => {
                    self.macros.push(name.to_string());
                }
                _ => self.scan_macro_call(&it.mac, directory),
            },
            _ => {}
        }
    }

    fn scan_impl(&mut self, block: &ItemImpl, directory: &Path) {
        let Type::Path(owner) = &*block.self_ty else { return };
        let owner = &owner.path.segments.last().unwrap().ident;
        for member in &block.items {
            match member {
                ImplItem::Const(it) if is_public(&it.vis, &it.attrs) => self.add(owner, &it.ident),
                ImplItem::Fn(it) if is_public(&it.vis, &it.attrs) => self.add(owner, &it.sig.ident),
                ImplItem::Macro(it) => self.scan_macro_call(&it.mac, directory),
                _ => {}
            }
        }
    }

    fn scan_module(&mut self, module: &ItemMod, parent: &Path) {
        if is_public(&module.vis, &module.attrs) {
            self.add(&module.ident, "(mod)");
        }
        let directory = parent.join(module.ident.to_string());
        let file =
            path_attribute(&module.attrs).map_or_else(|| directory.with_extension("rs"), |path| parent.join(path));
        match &module.content {
            Some((_, items)) => items.iter().for_each(|item| self.scan_item(item, &directory)),
            None if file.exists() => self.scan_source(&read(&file), &directory),
            None => self.scan_source(&read(&directory.join("mod.rs")), &directory),
        }
    }

    fn scan_use(&mut self, tree: &UseTree, parent: &str) {
        match tree {
            UseTree::Path(path) => self.scan_use(&path.tree, &path.ident.to_string()),
            UseTree::Group(group) => group.items.iter().for_each(|tree| self.scan_use(tree, parent)),
            UseTree::Name(name) => self.exports.push(name.ident.to_string()),
            UseTree::Rename(name) => self.exports.push(name.rename.to_string()),
            UseTree::Glob(_) => self.exports.push(format!("{parent}::*")),
        }
    }

    fn scan_macro_call(&mut self, call: &Macro, directory: &Path) {
        let name = call.path.segments.last().unwrap().ident.to_string();
        // The code that `skep-cluster` generates is private.
        if name == "include_proto" && !directory.ends_with("cluster/src/proto") {
            let package = call.parse_body::<LitStr>().unwrap().value();
            self.scan_source(&read(&Path::new(env!("OUT_DIR")).join(format!("{package}.rs"))), directory);
        } else if self.macros.contains(&name) {
            let arguments = TokenBuffer::new2(call.tokens.clone());
            let positions = std::iter::successors(Some(arguments.begin()), |cursor| Some(cursor.token_tree()?.1));
            for (argument, _) in positions.filter_map(|cursor| cursor.ident()) {
                self.add(format!("{name}!"), argument);
            }
        }
    }
}
