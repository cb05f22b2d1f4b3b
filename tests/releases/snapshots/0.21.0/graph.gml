graph [
  node [
    id 0
    label "0"
  ]
  node [
    id 1
    label "1"
  ]
  node [
    id 2
    label "2"
  ]
  node [
    id 3
    label "3"
  ]
  edge [
    source 0
    target 1
    length 1.5
  ]
  edge [
    source 0
    target 2
    length 4.0
  ]
  edge [
    source 1
    target 2
    length 2.0
  ]
  edge [
    source 2
    target 3
    length 3.0
  ]
]
