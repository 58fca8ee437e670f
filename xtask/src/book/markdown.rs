//! Finds the links and the anchors of a Markdown page, with the parser that mdBook uses.

use std::collections::BTreeSet;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

/// A link or an image whose target is in the repository.
#[derive(Debug)]
pub struct Link {
    /// The target's path as written. It is empty for a link within the page.
    pub path: String,
    pub anchor: Option<String>,
    /// Where the path begins in the page's text.
    pub offset: usize,
    pub is_image: bool,
}

/// A parsed page.
#[derive(Debug)]
pub struct Page {
    pub text: String,
    pub links: Vec<Link>,
    pub anchors: BTreeSet<String>,
}

impl Page {
    pub fn parse(text: String) -> Self {
        let (mut links, mut anchors, mut heading) = (Vec::new(), BTreeSet::new(), None);
        let mut events = Parser::new_ext(&text, Options::ENABLE_TABLES).into_offset_iter();
        while let Some((event, span)) = events.next() {
            let is_image = matches!(event, Event::Start(Tag::Image { .. }));
            match event {
                Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
                Event::Text(part) | Event::Code(part) => {
                    if let Some(heading) = &mut heading {
                        heading.push_str(&part);
                    }
                }
                Event::End(TagEnd::Heading(_)) => {
                    anchors.insert(anchor(&heading.take().unwrap_or_default(), &anchors));
                }
                Event::Start(Tag::Link { dest_url, id, .. } | Tag::Image { dest_url, id, .. })
                    if !has_scheme(&dest_url) =>
                {
                    let span = events.reference_definitions().get(&id).map_or(span, |it| it.span.clone());
                    let offset = span.start + text[span].rfind(&*dest_url).unwrap_or(0);
                    let (path, anchor) = match dest_url.split_once('#') {
                        Some((path, anchor)) => (path, Some(anchor.to_owned())),
                        None => (&*dest_url, None),
                    };
                    links.push(Link { path: path.to_owned(), anchor, offset, is_image });
                }
                _ => {}
            }
        }
        drop(events);
        Self { text, links, anchors }
    }

    /// The number of the line on which a link's target stands.
    pub fn line(&self, link: &Link) -> usize {
        self.text[..link.offset].matches('\n').count() + 1
    }
}

/// True for a URL such as `https://...` or `mailto:...`.
fn has_scheme(target: &str) -> bool {
    target.split(['/', '#']).next().is_some_and(|first| first.contains(':'))
}

/// The anchor that mdBook and the common git hosts give to a heading. One that is `taken` gets a number.
fn anchor(heading: &str, taken: &BTreeSet<String>) -> String {
    let plain: String = heading
        .trim()
        .to_lowercase()
        .chars()
        .map(|letter| if letter.is_whitespace() { '-' } else { letter })
        .filter(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'))
        .collect();
    let (mut anchor, mut number) = (plain.clone(), 0);
    while taken.contains(&anchor) {
        number += 1;
        anchor = format!("{plain}-{number}");
    }
    anchor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_get_the_anchors_of_mdbook() {
        let text =
            "# OpenSSI's `node.toml`\n## Trash, a_b and [C](c.md)\n### /proc\n## A\n## A\n```sh\n# no\n```";
        let anchors = Vec::from_iter(Page::parse(text.into()).anchors);
        assert_eq!(anchors, ["a", "a-1", "openssis-nodetoml", "proc", "trash-a_b-and-c"]);
    }

    #[test]
    fn links_are_found_in_all_forms_but_not_in_code() {
        let text = "[two\nlines](a.md#x) `[no](b.md)` [web](https://example.org/c.md) [by name][n]\n\n\
                    | ![](d.png) |\n|---|\n| [here](#y) |\n\n```\n[no](e.md)\n```\n\n[n]: f.md\n";
        let page = Page::parse(text.into());
        let found = page.links.iter().map(|link| (&*link.path, link.anchor.as_deref(), page.line(link)));
        assert_eq!(
            Vec::from_iter(found),
            [("a.md", Some("x"), 2), ("f.md", None, 12), ("d.png", None, 4), ("", Some("y"), 6)]
        );
    }
}
