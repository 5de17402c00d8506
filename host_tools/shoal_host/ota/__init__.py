"""Updates the firmware of one board, or of a whole cluster, over the network.

`planner` chooses each step without I/O, and `rollout` and `single` execute the steps. The board's side is in
`shoal_device.updates`.
"""
