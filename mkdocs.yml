# The manual as a site: ./run docs. The navigation is not here: it is made from the index, docs/README.md.
site_name: NoKV
site_dir: build/site
strict: true
hooks: [ops/docs/mkdocs_hooks.py]
watch: [CHANGELOG.md, CONTRIBUTING.md]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # web fonts would need the network
  icon:
    logo: material/database
  features: [content.code.copy, navigation.footer, navigation.top, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: { icon: material/weather-night, name: Dark colours }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: { icon: material/weather-sunny, name: Light colours }
extra_css: [site.css]

plugins:
  - search:
      separator: '[\s\-,:=\[\]()"`/.]+' # with the dot, "rollback" finds Txn.rollback

# Only what a Git host shows, too.
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
