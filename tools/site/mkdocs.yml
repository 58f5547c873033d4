# SPDX-License-Identifier: GPL-2.0-or-later
# build.py appends the menu.
site_name: mount-enforcer
use_directory_urls: false # so that it works without a web server
theme:
  name: readthedocs
  custom_dir: theme
  highlightjs: false # it would be loaded from another host
  search_index_only: true
extra_css: [site.css]
not_in_nav: "*" # examples and other files that a page links to
validation: {anchors: warn, unrecognized_links: warn, absolute_links: warn}
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the anchors of the forges
