"""The same training by Gloo and by frogzmq, in turns, over the lines of a lab; a record, and a report of it.

``systems``    who takes turns, in which order, and how long the rest will take
``record``     the JSON file: settings, versions, and every run, failed ones too
``trainings``  what is trained
``worker``     one rank of one run
``play``       runs in a lab, one after the other
``figures``    medians, ratios and who ended with the same bits
``report``     Markdown of one or more records; ``plots``: its pictures
``main``       ``frogzmq campaign``
"""
