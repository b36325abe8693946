name: Feature request
description: A feature, or a question that the documentation does not answer
body:
  - type: textarea
    id: what
    attributes:
      label: What do you want to do?
      description: Describe your use case rather than a solution. What is your current workaround?
    validations:
      required: true
