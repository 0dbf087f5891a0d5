"""The pages for compacting, defragmenting, disarming alarms and analyzing database sizes."""
