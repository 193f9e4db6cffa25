rules:
  # actionlint does not know the syntax `$/…` that this rule asks for.
  self-repository:
    disable: true
